# Amazon gp3 volumes, using the EBS CSI driver.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StorageClass
      name: ssd
    path: class.yaml
