# SQL over Flight SQL, with Grafana's InfluxDB data source. The fleet dashboard uses this one.
apiVersion: 1
datasources:
  - name: alluvium (SQL)
    uid: alluvium-sql
    type: influxdb
    access: proxy
    url: $ALLUVIUM_URL
    jsonData:
      version: SQL
      dbName: $ALLUVIUM_DB
      # Set this to false if the server has a TLS certificate.
      insecureGrpc: true
    secureJsonData:
      token: $ALLUVIUM_TOKEN
