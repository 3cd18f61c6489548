apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ssd
# The tutorial's in-tree provisioner, kubernetes.io/gce-pd, has left Kubernetes: clusters since 1.28
# hand it to this driver, which also takes its parameters. storage-gce-in-tree has it as it was.
provisioner: pd.csi.storage.gke.io
parameters:
  type: pd-ssd
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
allowedTopologies:
  - matchLabelExpressions:
      - key: topology.gke.io/zone
        values: [europe-west4-c]
