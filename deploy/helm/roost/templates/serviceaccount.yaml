apiVersion: v1
kind: ServiceAccount
{{ include "roost.metadata" (list . "") }}
{{- if include "roost.needsZoneLookup" . }}
{{- $role := printf "%s:%s:zone" .Release.Namespace (include "roost.name" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "roost.labels" . | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "roost.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $role }}
subjects:
- kind: ServiceAccount
  name: {{ include "roost.name" . }}
  namespace: {{ quote .Release.Namespace }}
{{- end }}
