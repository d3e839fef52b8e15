{{- $name := include "roost.name" . -}}
# Refuses a change that would stop members of the cluster, or whose settings are invalid. This is a
# hook rather than a template check, because `helm rollback` does not render templates.
apiVersion: batch/v1
kind: Job
{{ include "roost.metadata" (list . "-preflight") }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 300
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      annotations: {{- include "roost.configAnnotation" . | nindent 8 }}
    spec:
      {{- include "roost.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
      - name: scale
        {{- include "roost.container" . | nindent 8 }}
        {{- include "roost.helperResources" . | nindent 8 }}
        args:
        - probe
        - scale
        - {{ $name }}-peers:7600
        {{- if not .Values.allowUnreadyNodes }}
        - --restart
        {{- end }}
        {{- range until (include "roost.replicas" . | int) }}
        - --keep={{ $name }}-{{ . }}
        {{- end }}
      - name: settings
        {{- include "roost.container" . | nindent 8 }}
        {{- include "roost.helperResources" . | nindent 8 }}
        args: [node, --check-config, "--set=advertise.peer={{ $name }}-0.{{ $name }}-peers:7500"]
        {{- include "roost.environment" . | nindent 8 }}
        volumeMounts:
        - {name: config, mountPath: /etc/roost, readOnly: true}
        {{- include "roost.secretMounts" . | indent 8 }}
      volumes:
      {{- include "roost.configVolume" . | nindent 6 }}
      {{- include "roost.secretVolumes" . | indent 6 }}
