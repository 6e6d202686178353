{{- /* In a cluster, one pod of each component may be evicted at a time. */}}
{{- if eq .Values.mode "cluster" }}
{{- range include "alluvium.clusterComponents" . | splitList "," }}
{{- with merge (dict "component" .) $ }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "alluvium.labels" . | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
