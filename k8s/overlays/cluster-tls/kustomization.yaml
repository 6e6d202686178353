# The cluster with TLS for clients and mutual TLS between nodes. The certificates come from two
# Secrets (see README.md) and are reloaded when they change.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: alluvium
resources:
  - ../cluster
configMapGenerator:
  - name: alluvium
    behavior: replace
    files:
      - alluvium.toml
patches:
  - target:
      kind: StatefulSet
      name: alluvium-storage
    path: tls-patch.yaml
  - target:
      kind: Deployment
      name: alluvium-ingest
    path: tls-patch.yaml
  - target:
      kind: Deployment
      name: alluvium-query
    path: tls-patch.yaml
  - target:
      kind: StatefulSet
      name: alluvium-storage
    path: tls-commands-patch.yaml
  - target:
      kind: Deployment
      name: alluvium-ingest
    path: tls-commands-patch.yaml
  - target:
      kind: Deployment
      name: alluvium-query
    path: tls-commands-patch.yaml
  - target:
      kind: Service
      name: alluvium-ingest
    path: https-patch.yaml
  - target:
      kind: Service
      name: alluvium-query
    path: https-patch.yaml
  - target:
      kind: Service
      name: alluvium-storage
    path: https-storage-patch.yaml
