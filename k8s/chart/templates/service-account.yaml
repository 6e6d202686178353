{{- if .Values.serviceAccount.create -}}
# No token is mounted: alluvium never calls the Kubernetes API, and nodes find each other by DNS
# name.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata := include "alluvium.metadata" . | fromYaml }}
  {{- set $metadata "name" (include "alluvium.serviceAccountName" .) | toYaml | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
