# Values of Bitnami's etcd chart that this chart does not implement. Such a value is accepted if it is empty, false,
# a map with `enabled: false`, or equal to `accepted`. Otherwise the error ends with its `advice`.
args: {advice: set flags in config}
auth.client.enableAuthentication: {advice: use clientTls}
auth.client.existingSecret: {advice: use clientTls=secrets}
auth.client.secureTransport: {advice: use clientTls}
auth.client.useAutoTLS: {advice: use clientTls=cert-manager}
auth.peer.enableAuthentication: {advice: use peerTls}
auth.peer.existingSecret: {advice: use peerTls=secrets}
auth.peer.secureTransport: {advice: use peerTls}
auth.peer.useAutoTLS: {advice: use peerTls=cert-manager}
command: {advice: set flags in config}
configuration: {advice: use config}
customLivenessProbe: {advice: use livenessProbe}
customReadinessProbe: {advice: use readinessProbe}
customStartupProbe: {advice: use startupProbe}
defrag: {advice: "remove it, and run kvctl defrag if an alert asks for it"}
disasterRecovery: {advice: "use backupTo for a continuous backup, or backup=true for hourly snapshots"}
existingConfigmap: {advice: use config}
extraDeploy: {advice: put the objects into a parent chart}
extraEnvVarsCM: {advice: "use config for settings, and extraEnvVars for other variables"}
extraEnvVarsSecret: {advice: "use config for settings, and extraEnvVars for other variables"}
image.debug: {advice: use config.log-level=debug}
initContainers: {advice: add them with a post-renderer}
initialClusterState: {advice: "remove it, because autopilot decides whether a member bootstraps or joins"}
initialClusterToken: {advice: use config.initial-cluster-token}
logLevel: {accepted: info, advice: use config.log-level}
maxProcs: {advice: use config.worker-threads}
metrics.enabled: {advice: "use monitoring=true, or scrape port 2381, which always serves metrics"}
metrics.podMonitor: {advice: use monitoring=true}
metrics.prometheusRule: {advice: use monitoring=true}
nameOverride: {advice: use fullnameOverride}
namespaceOverride: {advice: use Helm's --namespace}
nodeAffinityPreset.type: {advice: use affinity}
persistence.accessMode: {accepted: ReadWriteOnce, advice: use ReadWriteOnce}
persistence.accessModes: {accepted: [ReadWriteOnce], advice: "use [ReadWriteOnce]"}
persistence.annotations: {advice: annotate the claims with kubectl}
persistence.labels: {advice: label the claims with kubectl}
persistence.selector: {advice: use persistence.storageClass}
persistentVolumeClaimRetentionPolicy: {advice: "remove it, and delete unused claims with kubectl"}
podAffinityPreset: {advice: use affinity}
podAntiAffinityPreset: {accepted: soft, advice: use affinity.podAntiAffinity}
podManagementPolicy: {accepted: Parallel, advice: "use Parallel, because no member is ready without a quorum"}
preUpgradeJob: {advice: "remove it, because autopilot removes surplus members"}
removeMemberOnContainerTermination: {advice: "remove it, because autopilot removes surplus members"}
resourcesPreset: {accepted: none, advice: "use resources, as in examples/small.yaml"}
service.peerPort: {accepted: 2380, advice: use port 2380}
service.port: {accepted: 2379, advice: use port 2379}
service.ports.client: {accepted: 2379, advice: use port 2379}
service.ports.peer: {accepted: 2380, advice: use port 2380}
sidecars: {advice: add them with a post-renderer}
startFromSnapshot: {advice: "use restoreFrom for a continuous backup, or follow to copy a running etcd"}
updateStrategy: {accepted: {type: RollingUpdate}, advice: use the type RollingUpdate}
volumePermissions: {advice: use podSecurityContext.fsGroup}
