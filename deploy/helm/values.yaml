# README.md describes every value. The values that are commented out get their defaults from templates/_values.tpl,
# so that they override an older name only when you set them.

# false installs nothing, for use as a dependency.
enabled: true
# Replaces "etcd" in the names of all objects, Secrets and claims. It cannot be changed later.
fullnameOverride: ""
# commonLabels: {}
# commonAnnotations: {}

# 1, 3, 5 or 7. Members join and leave when the number changes.
# replicaCount: 3

# A map, or a full image reference as a string. The default is the image of this release, or kvd:local in a checkout.
# image:
#   registry: registry.example.com
#   repository: kvd
#   tag: ""
#   digest: ""
#   pullPolicy: IfNotPresent
imagePullSecrets: []

# persistence:
#   enabled: true
#   size: 8Gi
#   storageClass: ""

# By default, each member requests and is limited to 1 CPU and 1Gi. If you set resources, only limits.cpu limits the CPU.
# See examples/small.yaml for smaller requests.
resources: {}

# autoCompactionMode: periodic
# autoCompactionRetention: 1h
# Any kvd flags, such as {log-level: debug}. Anyone who can read the pods can see them.
config: {}
# extraEnvVars: []
# extraVolumes: []
# extraVolumeMounts: []

# With a root password, a new cluster starts with authentication on.
auth:
  rbac:
    # create: true
    # rootPassword: ""
    existingSecret: ""
    existingSecretPasswordKey: password
  # A Job applies these lists: see examples/shared.yaml. With prune, it deletes what they omit.
  # users: []
  # roles: []
  # quotas: []
  # limits: []
  # If prune is unset, an upgrade that drops a user is refused.
  # prune: true
  # false leaves out the hook that makes `helm rollback` run the Job again.
  # rollbackHook: true

# off, secrets or cert-manager. clientTls and peerTls override it for one side. Peer TLS cannot be added later.
# Changing from secrets to cert-manager replaces the CA in one step, which cuts off members and clients.
tls: "off"
clientTls: ""
peerTls: ""
# false lets clients connect over TLS with a password instead of a certificate. It requires auth.rbac.
# clientCertAuth: true

# The Service for clients. A LoadBalancer gets a private address unless the annotations override that.
service:
  type: ClusterIP
  annotations: {}

# serviceAccount:
#   create: true
#   name: ""
#   annotations: {}
# pdb:
#   create: true
#   maxUnavailable: 1
# If clients must authenticate, set enabled to true or false, unless peer TLS has an allowed name.
# networkPolicy:
#   enabled: true
#   extraEgress: []

# These apply to the members and the jobs.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext: {}
containerSecurityContext: {}
# These add to the members' preference for different nodes and zones. The preset hard requires different nodes.
podAntiAffinityPreset: soft
affinity: {}
topologySpreadConstraints: []

# Live migration from a running etcd.
# follow:
#   endpoints: []
#   user: root
#   existingSecret: ""
#   existingSecretPasswordKey: password
#   tls:
#     existingSecret: etcd-client-certificate

# Continuous backup to s3://bucket/path, gs://bucket/path, az://container/path or file:///path.
backupTo: ""
backupKeySecret: ""
backupCaSecret: ""
backupPort: 443
autoRestore: null
restoreFrom: ""
restoreHistory: ""

# Hourly snapshots on a separate volume, and a daily restore test.
backup: false
backupSize: ""

# A ServiceMonitor and alerts for the Prometheus operator, and a Grafana dashboard.
monitoring: false
# monitoringNamespace: monitoring
# runbookUrl: ""
metrics:
  # Adds the prometheus.io annotations to the members. Port 2381 serves metrics in any case.
  enabled: false
  serviceMonitor:
    labels: {}

storage:
  # The store's size limit, in Mi or Gi, or auto.
  quota: ""
  # Older names of persistence.storageClass and persistence.size.
  class: ""
  size: 8Gi
# Older names of replicaCount and serviceAccount.annotations.
replicas: 3
serviceAccountAnnotations: {}
