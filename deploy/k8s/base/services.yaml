# Sends clients to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: etcd-client
  annotations:
    # Requests a private address from the clouds that support these annotations.
    networking.gke.io/load-balancer-type: Internal
    service.beta.kubernetes.io/aws-load-balancer-internal: "true"
    service.beta.kubernetes.io/aws-load-balancer-scheme: internal
    service.beta.kubernetes.io/azure-load-balancer-internal: "true"
    service.beta.kubernetes.io/openstack-internal-load-balancer: "true"
spec:
  type: LoadBalancer
  selector:
    app: etcd
  ports:
    - name: etcd-client
      port: 2379
      targetPort: client
---
# The members' names: etcd-0.etcd, etcd-1.etcd, …
apiVersion: v1
kind: Service
metadata:
  name: etcd
  labels:
    app: etcd
spec:
  clusterIP: None
  # Members must find each other and form a quorum before they can be ready.
  publishNotReadyAddresses: true
  selector:
    app: etcd
  ports:
    - name: client
      port: 2379
      targetPort: client
    - name: peer
      port: 2380
      targetPort: peer
      # A mesh that treats this port as HTTP/2 answers the members' pings, and so hides dead connections.
      appProtocol: tcp
    - name: metrics
      port: 2381
      targetPort: metrics
