{{/*
The settings of a node, as environment variables. Unlike a ConfigMap, they belong to one revision of
the pod. A wrong setting therefore reaches only the pod at which the rolling update stops.
*/}}

{{/* The settings that the chart derives. values.schema.json refuses them in `settings`. */}}
{{- define "alluvium.derivedSettings" -}}
{{- $ports := include "alluvium.clientPorts" . | fromYaml -}}
data_dir: /var/lib/alluvium/data
admin_token_file: /etc/alluvium/secrets/admin-token
listen: 0.0.0.0:2558
{{- with $ports.mqtt }}
mqtt_listen: 0.0.0.0:{{ . }}
{{- end }}
{{- with $ports.postgres }}
pg_listen: 0.0.0.0:{{ . }}
{{- end }}
{{- if .Values.tls.enabled }}
tls_cert: /etc/alluvium/tls/tls.crt
tls_key: /etc/alluvium/tls/tls.key
{{- end }}
{{- if and .Values.objectStore.url (has .component (list "node" "storage")) }}
object_store: {{ .Values.objectStore.url | quote }}
{{- end }}

{{- if ne .component "node" }}
roles: {{ include "alluvium.roles" . }}
join: {{ .Release.Name }}-storage:2559
replicas: 3
rpc_listen: 0.0.0.0:2559
# A restarted node sends its new address to the others. DNS caches would keep the old one for a name.
rpc_advertise: $(POD_IP):2559
cluster_secret_file: /etc/alluvium/secrets/cluster-secret
{{- if .Values.tls.enabled }}
rpc_tls_cert: /etc/alluvium/rpc-tls/tls.crt
rpc_tls_key: /etc/alluvium/rpc-tls/tls.key
rpc_ca: /etc/alluvium/rpc-tls/ca.crt
{{- end }}
{{- end }}

{{- if eq .component "storage" }}
# The DNS name is stable when the pod's IP address changes.
advertise: $(ALLUVIUM_NODE_ID).{{ .Release.Name }}-storage.{{ .Release.Namespace }}.svc:2558
# With less than a majority, an initial partition could bootstrap two clusters.
bootstrap_expect: {{ div .Values.storage.replicas 2 | add1 | max 3 }}
{{- else if ne .component "node" }}
advertise: $(POD_IP):2558
# This equals the default query timeout. Storage nodes keep the shorter default, because a running
# compaction would use all of it.
drain_timeout: 60s
{{- end }}
{{- end }}

{{- define "alluvium.settingsEnv" -}}
- name: ALLUVIUM_NODE_ID
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if eq .component "storage" }}
# Kubernetes 1.35 and newer copy this label from the machine to the pod. Without the label, the
# value is empty and the node has no zone.
- name: ALLUVIUM_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{- if ne .component "node" }}
- name: POD_IP
  valueFrom:
    fieldRef:
      fieldPath: status.podIP
{{- end }}
{{- $derived := include "alluvium.derivedSettings" . | fromYaml }}
{{- range $name, $value := mergeOverwrite (dict) .Values.settings (get .Values .component).settings $derived }}
- name: ALLUVIUM_{{ upper $name }}
  {{- if kindIs "slice" $value }}
  value: {{ join "," $value | quote }}
  {{- else if kindIs "string" $value }}
  value: {{ quote $value }}
  {{- else }}
  {{- /* Without toJson, a million would become 1e+06. */}}
  value: {{ toJson $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
