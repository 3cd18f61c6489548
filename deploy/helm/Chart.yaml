apiVersion: v2
name: kvd
description: A replicated key-value store with the API of etcd
type: application
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.28.0-0"
keywords: [etcd, key-value, raft]
# A published chart specifies its image and runbooks here. In values.yaml, --reuse-values would keep the old ones.
annotations:
  kvd/image: ""
  kvd/runbooks: ""
