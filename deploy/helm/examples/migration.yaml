# Follows the Bitnami release my-etcd in the same namespace: see "Migrate from a running etcd" in README.md.
fullnameOverride: kvd
follow:
  # List the members, not their Service: they become unready at the cutover.
  endpoints:
    - http://my-etcd-0.my-etcd-headless:2379
    - http://my-etcd-1.my-etcd-headless:2379
    - http://my-etcd-2.my-etcd-headless:2379
  existingSecret: kvd-root
# Lets kvctl in the pods log in. The users themselves are copied from etcd.
auth:
  rbac:
    existingSecret: kvd-root
# No login applies on the peer port, so close it to other pods. The network plugin must enforce policies.
networkPolicy:
  enabled: true
