# The namespace is not part of the chart, because deleting it deletes the volume claims.
apiVersion: v1
kind: Namespace
metadata:
  name: alluvium
  labels:
    pod-security.kubernetes.io/enforce: restricted
