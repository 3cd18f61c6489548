# Local disks, which are fast but are lost with their node. See volumes-example.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StorageClass
      name: ssd
    path: class.yaml
