{{- if .Values.kafka.url }}
{{- $kafka := .Values.kafka }}
{{- $host := include "alluvium.serviceName" (merge (dict "role" "ingest") .) }}
{{- $hasPrivateCa := include "alluvium.hasPrivateCa" . }}
{{- if not $kafka.topics }}
  {{- fail "missing kafka.topics: list at least one, such as cars=fleet.car" }}
{{- end }}
{{- if and .Values.tls.publicName (not $kafka.serverUrl) }}
  {{- fail "missing kafka.serverUrl: a public certificate cannot name a Service; set the URL that clients use for writes" }}
{{- end }}
{{- with merge (dict "component" "kafka" "host" $host "url" $kafka.serverUrl) . -}}
# The Kafka subscriber. Its offsets are in the database, so it needs no volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "alluvium.labels" . | nindent 6 }}
  template:
    metadata:
      {{- include "alluvium.podMetadata" . | nindent 6 }}
    spec:
      {{- include "alluvium.podFields" . | nindent 6 }}
      containers:
        - name: alluvium
          {{- include "alluvium.containerFields" . | nindent 10 }}
          args:
            - subscribe
            - {{ $kafka.url | quote }}
            {{- range $kafka.topics }}
            - {{ print "--topic=" . | quote }}
            {{- end }}
            {{- with $kafka.saslMechanism }}
            - --sasl-mechanism={{ . }}
            {{- end }}
            {{- if $kafka.caSecretName }}
            - --broker-ca-file=/etc/alluvium/kafka/ca.crt
            {{- else }}
            - --broker-ca-file=/etc/ssl/certs/ca-certificates.crt
            {{- end }}
          env:
            {{- include "alluvium.clientEnv" . | nindent 12 }}
            {{- with $kafka.secretName }}
            - name: ALLUVIUM_BROKER_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ . | quote }}
                  key: password
            {{- end }}
      {{- $authorities := dict }}
      {{- if $hasPrivateCa }}
        {{- $_ := set $authorities "tls" (include "alluvium.tlsSecretName" .) }}
      {{- end }}
      {{- with $kafka.caSecretName }}
        {{- $_ := set $authorities "kafka" . }}
      {{- end }}
      {{- if or $authorities $kafka.extraVolumes }}
          volumeMounts:
            {{- range $name, $_ := $authorities }}
            - name: {{ $name }}
              mountPath: /etc/alluvium/{{ $name }}
              readOnly: true
            {{- end }}
            {{- include "alluvium.extraVolumeMounts" . | nindent 12 }}
      volumes:
        {{- range $name, $secret := $authorities }}
        - name: {{ $name }}
          secret:
            secretName: {{ $secret | quote }}
            items:
              - key: ca.crt
                path: ca.crt
        {{- end }}
        {{- include "alluvium.extraVolumes" . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
