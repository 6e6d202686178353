# The write endpoint for devices and agents.
apiVersion: v1
kind: Service
metadata:
  name: alluvium-ingest
  labels:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: ingest
spec:
  selector:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: ingest
  ports:
    - name: http
      port: 2558
      targetPort: http
      appProtocol: http
---
# The query endpoint.
apiVersion: v1
kind: Service
metadata:
  name: alluvium-query
  labels:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: query
spec:
  selector:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: query
  ports:
    - name: http
      port: 2558
      targetPort: http
      appProtocol: http
---
# DNS names for the storage nodes. They are published before the pods are ready, because the nodes
# use them to discover each other and to catch up.
apiVersion: v1
kind: Service
metadata:
  name: alluvium-storage
  labels:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: storage
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: storage
  ports:
    - name: rpc
      port: 2559
      targetPort: rpc
    - name: http
      port: 2558
      targetPort: http
      appProtocol: http
