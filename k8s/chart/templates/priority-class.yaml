{{- if and (eq .Values.mode "cluster") (not .Values.storage.priorityClassName) -}}
# Lets a restarting storage pod reclaim its capacity on a full cluster. Otherwise a pending ingest
# or query pod would take that capacity. The storage pod, which is tied to its data, would stay
# Pending and leave its shards one replica short.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "alluvium.priorityClassName" . }}
  labels:
    {{- include "alluvium.labels" . | nindent 4 }}
value: 1000
description: alluvium's storage nodes go before its ingest and query nodes.
{{- end }}
