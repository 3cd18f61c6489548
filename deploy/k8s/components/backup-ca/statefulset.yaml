apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
spec:
  template:
    spec:
      containers:
        - name: etcd
          env:
            - name: AWS_CA_BUNDLE
              value: /etc/kvd-backup-ca/ca.crt
          volumeMounts:
            - name: backup-ca
              mountPath: /etc/kvd-backup-ca
              readOnly: true
      volumes:
        - name: backup-ca
          secret:
            secretName: etcd-backup-ca
            defaultMode: 0440
