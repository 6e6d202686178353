{{- /* One Service for each component. That of a component without pods selects the storage pods. */}}
{{- range eq .Values.mode "cluster" | ternary (list "storage" "ingest" "query") (list "node") }}
{{- with merge (dict "component" .) $ }}
{{- $isHeadless := eq .component "storage" }}
{{- $values := get .Values .component }}
{{- $pods := dig "enabled" true $values | ternary .component "storage" }}
{{- $shared := $isHeadless | ternary dict (.Values.service.annotations | default dict) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
  {{- with mergeOverwrite (dict) $shared ($values.serviceAnnotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if $isHeadless }}
  clusterIP: None
  # Unready nodes need their DNS names to discover each other and to catch up.
  publishNotReadyAddresses: true
  {{- else }}
  {{- $type := $values.serviceType | default .Values.service.type }}
  type: {{ $type }}
  {{- /* Kubernetes refuses ranges for other types. A NodePort keeps them, so it is never open by mistake. */}}
  {{- with and (ne $type "ClusterIP") .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "alluvium.labels" (merge (dict "component" $pods) $) | nindent 4 }}
  ports:
    {{- range $name, $port := include "alluvium.clientPorts" . | fromYaml }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
      {{- if eq $name "http" }}
      appProtocol: {{ include "alluvium.scheme" $ }}
      {{- end }}
    {{- end }}
    {{- if $isHeadless }}
    - name: rpc
      port: 2559
      targetPort: rpc
    {{- end }}
{{- end }}
{{- end }}
