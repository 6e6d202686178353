# SQL over the PostgreSQL protocol. The server needs --pg-listen.
apiVersion: 1
datasources:
  - name: alluvium (PostgreSQL)
    uid: alluvium-postgres
    type: grafana-postgresql-datasource
    access: proxy
    url: $ALLUVIUM_PG_ADDRESS
    user: grafana
    jsonData:
      database: $ALLUVIUM_DB
      # Set this to verify-full if the server has a TLS certificate.
      sslmode: disable
      postgresVersion: 1500
      # Makes $__timeGroup use time_bucket.
      timescaledb: true
    secureJsonData:
      password: $ALLUVIUM_TOKEN
