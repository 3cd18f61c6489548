apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: etcd-backup
spec:
  # Add storageClassName, unless the default class allows this.
  accessModes: [ReadWriteMany]
  resources:
    requests:
      # 16 full backups, and the changes of 14 days.
      storage: 10Gi
