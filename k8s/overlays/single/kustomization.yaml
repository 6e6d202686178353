# A single node with all roles and one disk, the same setup as on a laptop.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: alluvium
resources:
  - ../../base
  - service.yaml
  - stateful-set.yaml
configMapGenerator:
  - name: alluvium
    files:
      - alluvium.toml
