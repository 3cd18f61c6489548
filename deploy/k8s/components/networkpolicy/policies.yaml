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
# Any client may ask for the client port; narrow it to the namespaces that use kvd by a `from`.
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
# What a member itself asks for: the names of its peers, and the peers.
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
    # The Kubernetes API, for the wanted number of members, and a bucket; narrow it by a `to` with an ipBlock.
    # Add the port of an object store that has another one.
    - ports:
        - port: 443
        - port: 6443
    # The clouds' token endpoints, such as those of GKE Workload Identity and EKS Pod Identity. Remove this rule
    # unless the backup uses the pods' identity.
    - ports:
        - port: 80
        - port: 988
