{{- /* The optional ingest and query nodes of a cluster, and their autoscalers. */}}
{{- if eq .Values.mode "cluster" }}
{{- range $component := include "alluvium.clusterComponents" . | splitList "," | rest }}
{{- $values := get $.Values $component }}
{{- with merge (dict "component" $component) $ }}
{{- $labels := include "alluvium.labels" . }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
spec:
  # `replicas` is omitted because the HorizontalPodAutoscaler manages it.
  minReadySeconds: 5
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- include "alluvium.podMetadata" . | nindent 6 }}
    spec:
      {{- include "alluvium.podFields" . | nindent 6 }}
      terminationGracePeriodSeconds: 75
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- $labels | nindent 14 }}
          matchLabelKeys: [pod-template-hash]
        {{- end }}
      containers:
        - name: alluvium
          {{- include "alluvium.nodeContainerFields" . | nindent 10 }}
          # Keep serving until every load balancer has seen that this pod is terminating.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
      volumes:
        {{- include "alluvium.nodeVolumes" . | trim | nindent 8 }}
        # This volume holds only the node's name and the spill files of large queries.
        - name: data
          emptyDir:
            sizeLimit: {{ $values.scratchSize }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ include "alluvium.name" . }}
  minReplicas: {{ $values.minReplicas }}
  maxReplicas: {{ $values.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
  behavior:
    scaleDown:
      # Device traffic is bursty, and a spare pod costs less than a missing one.
      stabilizationWindowSeconds: 600
{{- end }}
{{- end }}
{{- end }}
