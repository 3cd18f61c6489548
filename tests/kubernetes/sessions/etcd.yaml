# Three members of real etcd, with the object names of a Bitnami release called my-etcd.
apiVersion: v1
kind: Secret
metadata: {name: my-etcd}
stringData: {etcd-root-password: "se:cr et"}
---
apiVersion: v1
kind: Service
metadata: {name: my-etcd}
spec:
  selector: {app.kubernetes.io/name: etcd}
  ports: [{port: 2379}]
---
apiVersion: v1
kind: Service
metadata: {name: my-etcd-headless}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: etcd}
  ports: [{port: 2379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: my-etcd}
spec:
  serviceName: my-etcd-headless
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: etcd}
  template:
    metadata:
      labels: {app.kubernetes.io/name: etcd}
    spec:
      containers:
        - name: etcd
          image: etcd:real
          command:
            - etcd
            - --name=$(POD)
            - --data-dir=/data/etcd
            - --bcrypt-cost=4
            - --listen-client-urls=http://0.0.0.0:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --advertise-client-urls=http://$(POD).$(SET):2379
            - --initial-advertise-peer-urls=http://$(POD).$(SET):2380
            - --initial-cluster=my-etcd-0=http://my-etcd-0.$(SET):2380,my-etcd-1=http://my-etcd-1.$(SET):2380,my-etcd-2=http://my-etcd-2.$(SET):2380
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: SET, value: my-etcd-headless}
          readinessProbe:
            httpGet: {path: /health, port: 2379}
            periodSeconds: 2
          volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, emptyDir: {}}]
