apiVersion: v1
kind: Service
metadata:
  name: etcd-0
spec:
  type: LoadBalancer
  # Keeps the pod reachable for diagnosis while it is not ready.
  publishNotReadyAddresses: true
  externalTrafficPolicy: Local
  selector:
    statefulset.kubernetes.io/pod-name: etcd-0
  ports:
    - name: client
      port: 2379
      targetPort: client
---
apiVersion: v1
kind: Service
metadata:
  name: etcd-1
spec:
  type: LoadBalancer
  # Keeps the pod reachable for diagnosis while it is not ready.
  publishNotReadyAddresses: true
  externalTrafficPolicy: Local
  selector:
    statefulset.kubernetes.io/pod-name: etcd-1
  ports:
    - name: client
      port: 2379
      targetPort: client
---
apiVersion: v1
kind: Service
metadata:
  name: etcd-2
spec:
  type: LoadBalancer
  # Keeps the pod reachable for diagnosis while it is not ready.
  publishNotReadyAddresses: true
  externalTrafficPolicy: Local
  selector:
    statefulset.kubernetes.io/pod-name: etcd-2
  ports:
    - name: client
      port: 2379
      targetPort: client
