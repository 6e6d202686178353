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
serviceAccountName: {{ include "alluvium.serviceAccountName" . | quote }}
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
  {{- range . }}
  {{- $defaults := include "alluvium.containerSecurity" $ | fromYaml }}
  {{- mergeOverwrite $defaults . | list | toYaml | nindent 2 }}
  {{- end }}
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
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  {{- include "alluvium.resources" . | nindent 2 }}
{{ include "alluvium.containerSecurity" . }}
{{- end }}

{{/*
Completes a component's `resources` with its `cpu` and `memory`. No request may exceed its limit,
because Kubernetes would accept a StatefulSet and then refuse its pods.
*/}}
{{- define "alluvium.resources" -}}
{{- $values := get .Values .component }}
{{- $resources := $values.resources | default dict | deepCopy }}
{{- $requests := $resources.requests | default dict }}
{{- $limits := $resources.limits | default dict }}

{{- /* One value serves as both, because memory, unlike CPU, cannot be safely overcommitted. */}}
{{- $memory := coalesce $limits.memory $requests.memory $values.memory }}
{{- $_ := set $limits "memory" $memory }}
{{- $_ = set $requests "memory" ($requests.memory | default $memory) }}
{{- if kindIs "invalid" $requests.cpu }}
  {{- $isCapped := and $limits.cpu (include "alluvium.exceeds" (list $values.cpu $limits.cpu)) }}
  {{- $_ = set $requests "cpu" (empty $isCapped | ternary $values.cpu $limits.cpu | toString) }}
{{- end }}

{{- range $name, $limit := $limits }}
  {{- if and $limit (include "alluvium.exceeds" (list (get $requests $name | default 0) $limit)) }}
    {{- fail (printf "invalid %s.resources.requests.%s: use at most the limit (%v), or raise that" $.component $name $limit) }}
  {{- end }}
{{- end }}
{{- set (set $resources "requests" $requests) "limits" $limits | toYaml }}
{{- end }}

{{/* With podSecurityContext, this satisfies the Pod Security level "restricted". */}}
{{- define "alluvium.containerSecurity" -}}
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
