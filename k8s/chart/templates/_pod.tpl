{{/* The fields that all pods share, including those of the backup. */}}

{{- define "alluvium.podMetadata" -}}
labels:
  {{- merge (include "alluvium.labels" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with .Values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "alluvium.podFields" -}}
{{- $values := get .Values .component -}}
serviceAccountName: {{ .Release.Name }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- if and .Values.tls.publicName (not (has .component (list "backup" "kafka"))) }}
# Commands must reach the node in their own pod, under a name that its certificate has.
hostAliases:
  - ip: 127.0.0.1
    hostnames: [{{ quote .Values.tls.publicName }}]
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- /* Each kind of affinity in the values replaces the chart's affinity of that kind. */}}
{{- $affinity := include "alluvium.defaultAffinity" . | fromYaml }}
{{- range $kind, $terms := $values.affinity }}
  {{- $_ := set $affinity $kind $terms }}
{{- end }}
{{- with $affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.initContainers }}
initContainers:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
Never run two storage pods on one machine, whose failure would take down both. An even spread is not
enough: with two machines, it puts two pods on one.
*/}}
{{- define "alluvium.defaultAffinity" -}}
{{- if eq .component "storage" -}}
podAntiAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    - topologyKey: kubernetes.io/hostname
      labelSelector:
        matchLabels:
          {{- include "alluvium.labels" . | nindent 10 }}
{{- end }}
{{- end }}

{{/* These two continue a list of the chart. */}}
{{- define "alluvium.extraVolumes" -}}
{{ with (get .Values .component).extraVolumes }}{{ toYaml . }}{{ end }}
{{- end }}

{{- define "alluvium.extraVolumeMounts" -}}
{{ with (get .Values .component).extraVolumeMounts }}{{ toYaml . }}{{ end }}
{{- end }}

{{- define "alluvium.containerFields" -}}
{{- $values := get .Values .component -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
# The memory request equals the limit because memory, unlike CPU, cannot be safely overcommitted.
{{- $requests := dict "cpu" (toString $values.cpu) "memory" $values.memory }}
{{- $resources := dict "requests" $requests "limits" (dict "memory" $values.memory) }}
resources:
  {{- mergeOverwrite $resources ($values.resources | default dict) | toYaml | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/*
The variables with which a command reaches the node at `url`, or else at `host`. The subscriber has a
token of its own.
*/}}
{{- define "alluvium.clientEnv" -}}
- name: ALLUVIUM_URL
  value: {{ .url | default (printf "%s://%s:2558" (include "alluvium.scheme" .) .host) | quote }}
- name: ALLUVIUM_TOKEN
  valueFrom:
    secretKeyRef:
      {{- if eq .component "kafka" }}
      name: {{ .Values.kafka.tokenSecretName | default (print .Release.Name "-kafka") | quote }}
      key: token
      {{- else }}
      name: {{ include "alluvium.secretName" . | quote }}
      key: admin-token
      {{- end }}
{{- if include "alluvium.hasPrivateCa" . }}
- name: ALLUVIUM_CA_FILE
  value: /etc/alluvium/tls/ca.crt
{{- end }}
{{- end }}
