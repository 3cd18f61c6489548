apiVersion: v2
name: gateway
description: Uses kvd in the way that APISIX's chart uses its etcd dependency
version: 1.0.0
dependencies:
  - name: kvd
    alias: etcd
    version: "*"
    condition: etcd.enabled
