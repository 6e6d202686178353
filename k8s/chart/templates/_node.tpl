{{/* The parts of a node's pod that the StatefulSet and the Deployments share. */}}

{{/* Maps directories in /etc/alluvium to the Secrets that are mounted there. */}}
{{- define "alluvium.mountedSecrets" -}}
secrets: {{ include "alluvium.secretName" . | quote }}
{{- if .Values.tls.enabled }}
tls: {{ include "alluvium.tlsSecretName" . | quote }}
{{- if ne .component "node" }}
rpc-tls: {{ .Values.tls.rpcSecretName | default (print .Release.Name "-rpc-tls") | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- define "alluvium.nodeVolumes" -}}
{{- range $name, $secret := include "alluvium.mountedSecrets" . | fromYaml }}
- name: {{ $name }}
  secret:
    secretName: {{ $secret | quote }}
    defaultMode: 0440
    {{- if and (eq $name "tls") (include "alluvium.hasPrivateCa" $) }}
    # Without ca.crt the pod must not start, because its commands and the backups would fail.
    items:
      {{- range list "tls.crt" "tls.key" "ca.crt" }}
      - { key: {{ . }}, path: {{ . }} }
      {{- end }}
    {{- end }}
{{- end }}
{{ include "alluvium.extraVolumes" . }}
{{- end }}

{{- define "alluvium.nodeContainerFields" -}}
{{- $scheme := include "alluvium.scheme" . | upper -}}
{{ include "alluvium.containerFields" . }}
args: [serve]
env:
  {{- include "alluvium.settingsEnv" . | nindent 2 }}
  # The preStop hook and kubectl exec use these.
  {{- include "alluvium.clientEnv" (merge (dict "host" (.Values.tls.publicName | default "localhost")) .) | nindent 2 }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
ports:
  {{- range $name, $port := include "alluvium.clientPorts" . | fromYaml }}
  - name: {{ $name }}
    containerPort: {{ $port }}
  {{- end }}
  {{- if ne .component "node" }}
  - name: rpc
    containerPort: 2559
  {{- end }}
# WAL replay can take a long time, and stateless nodes wait for it too. The other probes start after
# this one succeeds. Only the readiness probe may use /ready, which also waits for all replicas.
startupProbe:
  httpGet: { path: /health, port: http, scheme: {{ $scheme }} }
  periodSeconds: 5
  failureThreshold: 720
readinessProbe:
  httpGet: { path: /ready, port: http, scheme: {{ $scheme }} }
  periodSeconds: 5
  failureThreshold: 2
livenessProbe:
  httpGet: { path: /health, port: http, scheme: {{ $scheme }} }
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
volumeMounts:
  - name: data
    mountPath: /var/lib/alluvium
  {{- range $name, $_ := include "alluvium.mountedSecrets" . | fromYaml }}
  - name: {{ $name }}
    mountPath: /etc/alluvium/{{ $name }}
    readOnly: true
  {{- end }}
  {{- include "alluvium.extraVolumeMounts" . | nindent 2 }}
{{- end }}
