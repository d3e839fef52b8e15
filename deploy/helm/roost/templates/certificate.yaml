{{- if .Values.tls.certManager.enabled -}}
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "roost.metadata" (list . "") }}
spec:
  secretName: {{ quote .Values.tls.secretName }}
  dnsNames: {{ list .Values.hostname .Values.proxy.grpcHostname | compact | toJson }}
  issuerRef: {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
{{- end }}
