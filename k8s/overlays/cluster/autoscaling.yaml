apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: alluvium-ingest
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: alluvium-ingest
  minReplicas: 3
  maxReplicas: 12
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
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: alluvium-query
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: alluvium-query
  minReplicas: 3
  maxReplicas: 12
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
