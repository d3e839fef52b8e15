{{/* The prefix of all resource names. The alert rules need it to contain "roost". */}}
{{- define "roost.name" -}}
{{ .Release.Name }}{{ if not (contains "roost" .Release.Name) }}-roost{{ end }}
{{- end }}

{{- define "roost.labels" -}}
app.kubernetes.io/name: roost
app.kubernetes.io/instance: {{ quote .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: roost-{{ replace "+" "_" .Chart.Version }}
{{- end }}

{{/* Selects the nodes, but not the pods of jobs. */}}
{{- define "roost.selector" -}}
app.kubernetes.io/name: roost
app.kubernetes.io/instance: {{ quote .Release.Name }}
app.kubernetes.io/component: node
{{- end }}

{{/* Takes the root context and a name suffix. Ends with the labels, so callers can add more. */}}
{{- define "roost.metadata" -}}
{{- $root := first . -}}
metadata:
  name: {{ include "roost.name" $root }}{{ last . }}
  namespace: {{ quote $root.Release.Namespace }}
  labels: {{- include "roost.labels" $root | nindent 4 }}
{{- end }}

{{/* Differs between rollouts, because a job cannot be changed. */}}
{{- define "roost.rolloutId" -}}
{{ list .Values .Chart.Version .Release.Revision | toJson | sha256sum | trunc 8 }}
{{- end }}

{{/* A partition above every ordinal. */}}
{{- define "roost.holdPartition" -}}
100000
{{- end }}

{{/* Non-empty if a proxy terminates TLS. */}}
{{- define "roost.isProxied" -}}
{{ if or .Values.ingress.enabled .Values.gateway.enabled }}true{{ end }}
{{- end }}

{{/* Non-empty if pods must query their zone. Kubernetes 1.35 and later labels pods with it. */}}
{{- define "roost.needsZoneLookup" -}}
{{ if and (eq .Values.spread "zone") (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) }}true{{ end }}
{{- end }}

{{/* Fields shared by all pods. */}}
{{- define "roost.pod" -}}
{{- /* Service variables such as ROOST_PORT would be mistaken for settings. */ -}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
{{- range . }}
- name: {{ quote . }}
{{- end }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- with $value }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "roost.securityContext" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{- define "roost.helperResources" -}}
resources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {memory: 256Mi}
{{- end }}

{{/* Fields shared by all containers that run the Roost image. */}}
{{- define "roost.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{ include "roost.securityContext" . }}
{{- end }}

{{/* Fields of a container that runs a script. Takes the root context and the file name. */}}
{{- define "roost.script" -}}
{{- $root := first . -}}
image: {{ quote $root.Values.kubectlImage }}
terminationMessagePolicy: FallbackToLogsOnError
command:
- sh
- -c
- | {{- $root.Files.Get (print "scripts/" (last .)) | trim | nindent 2 }}
{{ include "roost.securityContext" $root }}
{{ include "roost.helperResources" $root }}
{{- end }}

{{/* The environment of a node and of a restore. Ends with `env`, so callers can add more. */}}
{{- define "roost.environment" -}}
{{- if or .Values.bucketSecret .Values.backup.bucketSecret -}}
envFrom:
{{- with .Values.bucketSecret }}
- secretRef:
    name: {{ quote . }}
{{- end }}
{{- with .Values.backup.bucketSecret }}
- prefix: BACKUP_
  secretRef:
    name: {{ quote . }}
{{- end }}
{{ end -}}
env:
- name: ROOST_CONFIG
  value: /etc/roost/roost.toml
- name: ROOST_CLUSTER__TOKENS
  valueFrom:
    secretKeyRef:
      name: {{ quote .Values.clusterTokenSecret }}
      key: tokens
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Settings derived from values other than `config`, in YAML. */}}
{{- define "roost.derivedSettings" -}}
{{- $name := include "roost.name" . -}}
data_dir: /var/lib/roost
# [::] works in IPv4, IPv6 and dual-stack clusters.
listen:
  client: "[::]:7400"
  web: "[::]:7700"
  peer: "[::]:7500"
  http: "[::]:7600"
{{- if not (include "roost.isProxied" .) }}
  xmpp: "[::]:5222"
  xmpps: "[::]:5223"
tls:
  certificate: /etc/roost-tls/tls.crt
  key: /etc/roost-tls/tls.key
{{- with .Values.hostname }}
web:
  url: {{ printf "https://%s:%d" . (int $.Values.service.ports.web) | trimSuffix ":443" }}
{{- end }}
{{- else }}
insecure: true
web:
  url: https://{{ .Values.hostname }}
proxy:
  trusted: {{ toJson .Values.proxy.trusted }}
  client: x-forwarded-for
  web: x-forwarded-for
{{- end }}
xmpp:
  domain: {{ .Values.hostname | default "localhost" }}
cluster:
  {{- if .Values.restore.enabled }}
  restore: true
  {{- end }}
  initial_nodes:
  {{- range until (min 3 .Values.replicas | int) }}
  - {{ $name }}-{{ . }}.{{ $name }}-peers:7500
  {{- end }}
{{- end }}

{{/* roost.toml, with dotted keys. `toToml` would write integers as floats. */}}
{{- define "roost.config" -}}
{{- $derived := include "roost.derivedSettings" . | fromYaml }}
{{- range $key, $value := mergeOverwrite $derived .Values.config }}
{{- if kindIs "map" $value }}
{{- range $field, $setting := $value }}
{{- if not (kindIs "invalid" $setting) }}
{{ $key }}.{{ $field }} = {{ toRawJson $setting }}
{{- end }}
{{- end }}
{{- else if not (kindIs "invalid" $value) }}
{{ $key }} = {{ toRawJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The settings are a pod annotation, so that they roll out and roll back with the pods. With a
ConfigMap, an old pod that restarts during a failed rollout would load the new settings.
*/}}
{{- define "roost.configAnnotation" -}}
roost.toml: | {{- include "roost.config" . | trim | nindent 2 }}
{{- end }}

{{- define "roost.configVolume" -}}
- name: config
  downwardAPI:
    items:
    - path: roost.toml
      fieldRef:
        fieldPath: metadata.annotations['roost.toml']
{{- end }}

{{- define "roost.secretMounts" }}
{{- if not (include "roost.isProxied" .) }}
- {name: tls, mountPath: /etc/roost-tls, readOnly: true}
{{- end }}
{{- range $index, $secret := .Values.secretMounts }}
- {name: secret-{{ $index }}, mountPath: /etc/roost-secrets/{{ $secret }}, readOnly: true}
{{- end }}
{{- end }}

{{- define "roost.secretVolumes" }}
{{- if not (include "roost.isProxied" .) }}
- name: tls
  secret:
    secretName: {{ quote .Values.tls.secretName }}
{{- end }}
{{- range $index, $secret := .Values.secretMounts }}
- name: secret-{{ $index }}
  secret:
    secretName: {{ quote $secret }}
{{- end }}
{{- end }}
