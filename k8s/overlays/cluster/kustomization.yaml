# Three storage nodes that hold the data, plus autoscaled ingest and query nodes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: alluvium
resources:
  - ../../base
  - services.yaml
  - storage.yaml
  - ingest.yaml
  - query.yaml
  - autoscaling.yaml
  - disruption-budgets.yaml
  - priority.yaml
configMapGenerator:
  - name: alluvium
    files:
      - alluvium.toml
