# false installs nothing, for use as a subchart.
enabled: true
# Replaces etcd in the names of all objects, Secrets and claims, for two releases in a namespace. It cannot change later.
fullnameOverride: ""

# Members: 1, 3, 5 or 7. They join and leave when the number changes.
replicas: 3
image: kvd:local
# Names of Secrets, also as {name: …}. Those of global.imagePullSecrets are added.
imagePullSecrets: []

# Any settings of docs/flags.md, such as {log-level: debug}. They replace the chart's own. Readers of pods see them.
config: {}

auth:
  rbac:
    # A Secret with the password of root, and its entry. A new cluster starts with authentication on. kvctl in the
    # pods and the hourly snapshots log in with it.
    existingSecret: ""
    existingSecretPasswordKey: password

# Of the members and the jobs.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# Fields replace those of the restricted defaults, with user 65532. {enabled: false} leaves all to the cluster, as
# OpenShift needs for the pod.
podSecurityContext: {}
containerSecurityContext: {}
# Of the members. They prefer different nodes and zones, unless podAntiAffinity and these constraints replace that.
affinity: {}
topologySpreadConstraints: []

storage:
  # A StorageClass; empty for the cluster's default. Kubernetes does not change it later.
  class: ""
  # In Gi. To change it later, see "More disk" in docs/kubernetes.md.
  size: 8Gi
  # Most data that the store takes, in Mi or Gi, or auto: as much as disk and memory allow. Empty: auto, but
  # a release that was installed without it keeps half of the disk, less the room for the log, and 8Gi at most.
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
# The same for one side; empty follows tls. An upgrade can turn client TLS on or off, but not peer TLS.
clientTls: ""
peerTls: ""

# Destination of a continuous backup: s3://bucket/path, gs://bucket/path, az://container/path, or file:///path, where
# all members mount the claim etcd-backup; see docs/kubernetes.md. Credentials: variables in the Secret
# etcd-backup, or the identity of the pods.
backupTo: ""
# A Secret whose entry `key` encrypts the backup, and one whose entry `ca.crt` is the CA of an S3 server.
backupKeySecret: ""
backupCaSecret: ""
# A port of the destination that the network policy lets out. 443 is open in any case.
backupPort: 443
# Annotations of the members' ServiceAccount, which give the pods an identity in the cloud.
serviceAccountAnnotations: {}
# After the loss of all volumes, restores the history of this release and namespace from backupTo. null: true,
# unless the release was installed with a chart up to 0.2.0.
autoRestore: null
# A continuous backup that a cluster without data restores, and its history if there are several.
restoreFrom: ""
restoreHistory: ""

# Hourly snapshots on a volume of their own, and a daily restore test.
backup: false
# Size of that volume, in Gi. Empty: room for two snapshots of a full store, and 10Gi at least.
backupSize: ""

# For the Prometheus operator: a ServiceMonitor, alerts, and a dashboard for Grafana.
monitoring: false
metrics:
  serviceMonitor:
    # Labels of the ServiceMonitor and the alerts, by which Prometheus selects them.
    labels: {}

# Admits peers, clients and monitoring only.
networkPolicy: false
