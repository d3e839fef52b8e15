# Evict one node at a time when draining hosts, so that every shard keeps its majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "roost.metadata" (list . "") }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "roost.selector" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "roost.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels: {{- include "roost.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: client}, {port: web}, {port: xmpp}, {port: xmpps}]
    {{- with .Values.networkPolicy.clientsFrom }}
    from: {{- toYaml . | nindent 4 }}
    {{- end }}
  - ports: [{port: peer}]
    from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: {{ quote .Release.Name }}
        matchExpressions:
        - {key: app.kubernetes.io/component, operator: In, values: [node, restore]}
  - ports: [{port: http}]
    from:
    - namespaceSelector: {}
{{- end }}
