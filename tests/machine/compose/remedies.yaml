# What the errors and docs/migration.md advise for swapped.yaml. The services without a user get the manual's chown.
services:
  etcd:
    environment: {ETCD_DATA_DIR: /bitnami/etcd/data}
  upstream:
    environment: {ETCD_DATA_DIR: /var/lib/etcd/default.etcd}
    user: '0'
  bound:
    user: '0'
