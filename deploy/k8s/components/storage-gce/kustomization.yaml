# Google Cloud SSDs, which are also the base's default.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StorageClass
      name: ssd
    path: class.yaml
