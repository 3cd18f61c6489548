etcd:
  enabled: true
  fullnameOverride: gateway-kvd
  image: {registry: docker.io, repository: library/kvd, tag: local}
  replicaCount: 3
  prefix: /gateway
  timeout: 30
  service: {port: 2379}
  auth:
    rbac: {create: true, rootPassword: "se:cr et"}
    tls: {enabled: false, existingSecret: "", verify: true}
  networkPolicy: {enabled: true}
  containerSecurityContext: {enabled: false}
  autoCompactionMode: periodic
  autoCompactionRetention: 1h
