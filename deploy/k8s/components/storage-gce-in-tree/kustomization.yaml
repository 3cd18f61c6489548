# Google Cloud disks, using the in-tree provisioner of Kubernetes before 1.28.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StorageClass
      name: ssd
    path: class.yaml
