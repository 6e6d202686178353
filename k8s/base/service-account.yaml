# No token is mounted: alluvium never calls the Kubernetes API, and nodes find each other by DNS
# name.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: alluvium
automountServiceAccountToken: false
