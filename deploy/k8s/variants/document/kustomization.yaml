# The manifests of the tutorial "Deploying a StatefulSet etcd Cluster on top of Kubernetes": three members in the
# current namespace, without probes or hardening. Use them to follow it, and use the base for real deployments.
#
# They differ from the original in the API versions and selector, the image, the program name, hourly
# compaction, the peer port's appProtocol, and an fsGroup, because the image does not run as root.
#
# The StorageClass in storage.yaml requires Google Cloud's disk driver.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - storage.yaml
  - etcd.yaml
