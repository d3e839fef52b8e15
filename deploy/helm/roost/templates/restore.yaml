{{- if .Values.restore.enabled }}
{{- $name := include "roost.name" . -}}
# The StatefulSet adopts this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "roost.selector" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false
spec: {{- include "roost.volumeClaimSpec" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
{{ include "roost.metadata" (list . "-restore") }}
spec:
  backoffLimit: 0
  template:
    metadata:
      annotations: {{- include "roost.configAnnotation" . | nindent 8 }}
    spec:
      {{- include "roost.pod" . | nindent 6 }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
      - name: restore
        {{- include "roost.container" . | nindent 8 }}
        args: {{ concat (list "restore" .Values.backup.repository "--key-file=/backup/key") .Values.restore.args | toJson }}
        {{- include "roost.environment" . | nindent 8 }}
        - name: ROOST__NAME
          value: {{ $name }}-0
        - name: ROOST_ADVERTISE__PEER
          value: {{ $name }}-0.{{ $name }}-peers:7500
        resources: {{- toYaml .Values.resources | nindent 10 }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/roost}
        - {name: config, mountPath: /etc/roost, readOnly: true}
        - {name: backup, mountPath: /backup, readOnly: true}
        {{- include "roost.secretMounts" . | indent 8 }}
      volumes:
      - name: data
        persistentVolumeClaim:
          claimName: data-{{ $name }}-0
      {{- include "roost.configVolume" . | nindent 6 }}
      {{- include "roost.secretVolumes" . | indent 6 }}
      - name: backup
        secret:
          secretName: {{ quote .Values.backup.keySecret }}
{{- end }}
