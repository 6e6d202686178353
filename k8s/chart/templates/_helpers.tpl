{{/*
Names, labels and ports. A template that concerns one component takes the root context with the
additional key `component`, which is node, storage, ingest, query, backup or kafka.
*/}}

{{- define "alluvium.name" -}}
{{ .Release.Name }}{{ if ne .component "node" }}-{{ .component }}{{ end }}
{{- end }}

{{- define "alluvium.secretName" -}}
{{ .Values.secretName | default .Release.Name }}
{{- end }}

{{- define "alluvium.tlsSecretName" -}}
{{ .Values.tls.secretName | default (print .Release.Name "-tls") }}
{{- end }}

{{/* Non-empty if commands verify the nodes with ca.crt instead of the image's public CAs. */}}
{{- define "alluvium.hasPrivateCa" -}}
{{ if and .Values.tls.enabled (not .Values.tls.publicName) }}true{{ end }}
{{- end }}

{{/* A PriorityClass is cluster-wide, so its name includes the namespace. */}}
{{- define "alluvium.priorityClassName" -}}
{{ .Values.storage.priorityClassName | default (printf "%s.%s-storage" .Release.Namespace .Release.Name) }}
{{- end }}

{{- define "alluvium.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{/* Selectors use these labels and are immutable, so the labels must never change. */}}
{{- define "alluvium.labels" -}}
app.kubernetes.io/name: alluvium
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- with .component }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{- define "alluvium.metadata" -}}
name: {{ if .component }}{{ include "alluvium.name" . }}{{ else }}{{ .Release.Name }}{{ end }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "alluvium.labels" . | nindent 2 }}
{{- end }}

{{/* The components of a cluster that have pods, separated by commas. */}}
{{- define "alluvium.clusterComponents" -}}
storage{{ if .Values.ingest.enabled }},ingest{{ end }}{{ if .Values.query.enabled }},query{{ end }}
{{- end }}

{{/* The roles of a component. Storage pods take those that have no pods of their own. */}}
{{- define "alluvium.roles" -}}
{{- if eq .component "node" -}}
ingest,storage,query
{{- else if eq .component "storage" -}}
{{ if not .Values.ingest.enabled }}ingest,{{ end }}storage{{ if not .Values.query.enabled }},query{{ end }}
{{- else -}}
{{ .component }}
{{- end }}
{{- end }}

{{/* The name of the Service for `role`, which is ingest or query. */}}
{{- define "alluvium.serviceName" -}}
{{ .Release.Name }}{{ if eq .Values.mode "cluster" }}-{{ .role }}{{ end }}
{{- end }}

{{/* Selects the pods of all nodes, but not those of the backup job and the subscriber. */}}
{{- define "alluvium.allNodesSelector" -}}
matchLabels:
  {{- include "alluvium.labels" . | nindent 2 }}
matchExpressions:
  - key: app.kubernetes.io/component
    operator: In
    values: [node, storage, ingest, query]
{{- end }}

{{/* Maps the names of a component's ports for clients to their numbers. */}}
{{- define "alluvium.clientPorts" -}}
{{- $roles := include "alluvium.roles" . | splitList "," -}}
http: 2558
{{- if and .Values.mqtt.enabled (has "ingest" $roles) }}
mqtt: {{ ternary 8883 1883 .Values.tls.enabled }}
{{- end }}
{{- if and .Values.postgres.enabled (has "query" $roles) }}
postgres: 2560
{{- end }}
{{- end }}

{{/* Converts a quantity or a setting, such as 1.5Gi, 64MB, 500m or 1e9, to bytes or cores. */}}
{{- define "alluvium.amount" -}}
{{- $text := toString . | lower }}
{{- $amount := regexFind "[0-9.]+(e[-+]?[0-9]+)?" $text | float64 }}
{{- if toString . | hasSuffix "m" }}
  {{- $amount = divf $amount 1000 }}
{{- else }}
  {{- range get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (regexFind "[kmgtp]" $text) | int | until }}
    {{- $amount = mulf $amount (contains "i" $text | ternary 1024 1000) }}
  {{- end }}
{{- end }}
{{- $amount }}
{{- end }}

{{/* Non-empty if the first amount of a list is greater than the second. */}}
{{- define "alluvium.exceeds" -}}
{{ if gt (include "alluvium.amount" (first .) | float64) (include "alluvium.amount" (last .) | float64) }}true{{ end }}
{{- end }}

{{- define "alluvium.serviceAccountName" -}}
{{ .Values.serviceAccount.name | default .Release.Name }}
{{- end }}
