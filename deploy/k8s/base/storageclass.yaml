# The members' StorageClass. The storage-* components switch it to another cloud or to local disks.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ssd
provisioner: pd.csi.storage.gke.io
parameters:
  type: pd-ssd
reclaimPolicy: Retain
# Creates each disk in the zone where its pod was scheduled.
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
