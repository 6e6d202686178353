# Resources shared by all deployments. Do not apply this directly; choose one of ../overlays.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - service-account.yaml
  - network-policy.yaml
