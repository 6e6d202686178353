# Loads the files of docs/grafana/dashboards into the folder "alluvium".
apiVersion: 1
providers:
  - name: alluvium
    folder: alluvium
    type: file
    options:
      path: $ALLUVIUM_DASHBOARDS
