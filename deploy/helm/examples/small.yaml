# Three members for a small store, such as the configuration of a gateway.
# The pods are not Guaranteed, so a node under memory pressure may evict a member that uses more than it requests.
resources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 256Mi
persistence:
  size: 2Gi
