# The Prometheus server that scrapes /metrics of every node. The alluvium dashboard uses this one.
apiVersion: 1
datasources:
  - name: Prometheus (alluvium)
    uid: alluvium-prometheus
    type: prometheus
    access: proxy
    url: $PROMETHEUS_URL
