{{- define "alluvium.metricsEndpoint" -}}
port: http
path: /metrics
scheme: {{ include "alluvium.scheme" . }}
{{- if .Values.tls.enabled }}
tlsConfig:
  # Prometheus connects to the pod's address, which no certificate has.
  serverName: {{ .Values.tls.publicName | default "localhost" | quote }}
  {{- if include "alluvium.hasPrivateCa" . }}
  ca:
    secret:
      name: {{ include "alluvium.tlsSecretName" . | quote }}
      key: ca.crt
  {{- end }}
{{- end }}
{{- end }}

{{- if .Values.podMonitor.enabled }}
{{- $metadata := include "alluvium.metadata" . | fromYaml }}
{{- $endpoint := include "alluvium.metricsEndpoint" . | fromYaml -}}
# Lets the Prometheus Operator scrape all nodes, including unready ones.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- merge $metadata (dict "labels" (.Values.podMonitor.labels | default dict)) | toYaml | nindent 2 }}
spec:
  # The rules in k8s/alerts.yaml expect the job `alluvium`.
  jobLabel: app.kubernetes.io/name
  selector:
    {{- include "alluvium.allNodesSelector" . | nindent 4 }}
  podMetricsEndpoints:
    {{- mergeOverwrite $endpoint (.Values.podMonitor.endpoint | default dict) | list | toYaml | nindent 4 }}
{{- end }}
