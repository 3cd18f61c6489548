# A volume that all nodes share: a folder of the machine.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: shared
spec:
  storageClassName: ssd
  capacity:
    storage: 10Gi
  accessModes: [ReadWriteMany]
  hostPath:
    path: FOLDER
