# Port 2558 is open to all clients (protected by tokens). Port 2559 is open only to alluvium pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: alluvium
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: alluvium
  policyTypes:
    - Ingress
  ingress:
    - ports:
        - port: http
          protocol: TCP
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: alluvium
      ports:
        - port: 2559
          protocol: TCP
