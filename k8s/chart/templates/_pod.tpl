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
{{- end }}

{{- define "alluvium.containerFields" -}}
{{- $values := get .Values .component -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
# The memory request equals the limit because memory, unlike CPU, cannot be safely overcommitted.
resources:
  requests:
    cpu: {{ $values.cpu | quote }}
    memory: {{ $values.memory }}
  limits:
    memory: {{ $values.memory }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The variables with which a command reaches the node at `url`, or else at `host`. */}}
{{- define "alluvium.clientEnv" -}}
- name: ALLUVIUM_URL
  value: {{ .url | default (printf "%s://%s:2558" (include "alluvium.scheme" .) .host) | quote }}
- name: ALLUVIUM_TOKEN
  valueFrom:
    secretKeyRef:
      name: {{ include "alluvium.secretName" . | quote }}
      key: admin-token
{{- if include "alluvium.hasPrivateCa" . }}
- name: ALLUVIUM_CA_FILE
  value: /etc/alluvium/tls/ca.crt
{{- end }}
{{- end }}
