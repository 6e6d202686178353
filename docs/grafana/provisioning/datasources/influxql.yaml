# InfluxQL over HTTP, for existing InfluxDB dashboards.
apiVersion: 1
datasources:
  - name: alluvium (InfluxQL)
    uid: alluvium-influxql
    type: influxdb
    access: proxy
    url: $ALLUVIUM_URL
    jsonData:
      dbName: $ALLUVIUM_DB
      httpMode: POST
      httpHeaderName1: Authorization
    secureJsonData:
      httpHeaderValue1: Bearer $ALLUVIUM_TOKEN
