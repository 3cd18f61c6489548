apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd-peers
spec:
  podSelector:
    matchLabels:
      app: etcd
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: etcd
      ports:
        - port: 2379
        - port: 2380
---
# Any client may connect. To admit only certain namespaces, add a `from` rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd-clients
spec:
  podSelector:
    matchLabels:
      app: etcd
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 2379
---
# Prometheus, and the nodes' own probes, which most plugins let through in any case.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd-metrics
spec:
  podSelector:
    matchLabels:
      app: etcd
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 2381
---
# The members' outgoing connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd-egress
spec:
  podSelector:
    matchLabels:
      app: etcd
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: etcd
      ports:
        - port: 2379
        - port: 2380
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
        # OpenShift's DNS pods listen here.
        - port: 5353
          protocol: UDP
        - port: 5353
          protocol: TCP
    # The Kubernetes API and object storage. To restrict the destinations, add `to` with an ipBlock. If your
    # object storage uses another port, add it here.
    - ports:
        - port: 443
        - port: 6443
        # The API's ports on minikube and MicroK8s. A policy sees these, not the Service's 443.
        - port: 8443
        - port: 16443
    # The clouds' token endpoints, such as those of GKE Workload Identity and EKS Pod Identity. Remove this rule
    # unless the backup uses the pods' identity.
    - ports:
        - port: 80
        - port: 988
---
# The outgoing connections of the backup component's snapshot job.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd-jobs
spec:
  podSelector:
    matchExpressions:
      - key: app
        operator: In
        values: [etcd-backup]
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: etcd
      ports:
        - port: 2379
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
        - port: 5353
          protocol: UDP
        - port: 5353
          protocol: TCP
