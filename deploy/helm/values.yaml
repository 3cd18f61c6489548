# Members: 1, 3, 5 or 7. They join and leave when the number changes.
replicas: 3
image: kvd:local

storage:
  # A StorageClass; empty for the cluster's default. Kubernetes does not change it later.
  class: ""
  # In Gi. To change it later, see "More disk" in docs/kubernetes.md.
  size: 8Gi
  # Most data that the store takes, in Mi or Gi. Empty: half of the disk, less the room for the log, and
  # 8Gi at most.
  quota: ""

# Requests and limits of each member, 1 CPU and 1Gi by default. If only one of the two is given, the other
# equals it. With less memory requested than allowed, CPU has a limit only if one is given.
resources: {}

# Of etcd-client.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # By default a LoadBalancer gets an address of the cloud's private network; these add to that or replace it.
  annotations: {}

# off, secrets (made by make-certs.sh, see docs/kubernetes.md) or cert-manager.
tls: "off"

# Place of a continuous backup: s3://bucket/path, gs://bucket/path, az://container/path, or file:///path, where
# all members mount the claim etcd-backup; see docs/kubernetes.md. Credentials: variables in the Secret
# etcd-backup, or the identity of the pods.
backupTo: ""

# Hourly snapshots on a volume of their own, and a daily restore test.
backup: false
# Size of that volume, in Gi. Empty: room for two snapshots of a full store, and 10Gi at least.
backupSize: ""

# For the Prometheus operator: a ServiceMonitor, alerts, and a dashboard for Grafana.
monitoring: false

# Admits peers, clients and monitoring only.
networkPolicy: false
