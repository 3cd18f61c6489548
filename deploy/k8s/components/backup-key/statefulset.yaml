apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
spec:
  template:
    spec:
      containers:
        - name: etcd
          volumeMounts:
            - name: backup-key
              mountPath: /etc/kvd-backup-key
              readOnly: true
      volumes:
        - name: backup-key
          secret:
            secretName: etcd-backup-key
            defaultMode: 0440
