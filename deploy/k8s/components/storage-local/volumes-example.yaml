# An example with one volume per node; the component does not apply it. Set the node names and create the
# directories, or use the local static provisioner.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: kvd-node-1
spec:
  storageClassName: ssd
  capacity:
    storage: 1Gi
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  local:
    path: /mnt/disks/kvd
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/hostname
              operator: In
              values: [node-1]
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: kvd-node-2
spec:
  storageClassName: ssd
  capacity:
    storage: 1Gi
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  local:
    path: /mnt/disks/kvd
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/hostname
              operator: In
              values: [node-2]
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: kvd-node-3
spec:
  storageClassName: ssd
  capacity:
    storage: 1Gi
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  local:
    path: /mnt/disks/kvd
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/hostname
              operator: In
              values: [node-3]
