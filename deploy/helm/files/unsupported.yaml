# Values of Bitnami's etcd chart that this chart does not implement. Such a value is accepted if it is empty, false,
# a map with `enabled: false`, or equal to `accepted`. Otherwise the error ends with its `advice`.
# `accepted: true` marks something that the chart cannot turn off, so false is refused.
args: {advice: set flags in config}
auth.client.enableAuthentication: {advice: use clientTls}
auth.client.existingSecret: {advice: use clientTls=secrets}
auth.client.secureTransport: {advice: use clientTls}
auth.client.useAutoTLS: {advice: use clientTls=cert-manager}
auth.peer.enableAuthentication: {advice: use peerTls}
auth.peer.existingSecret: {advice: use peerTls=secrets}
auth.peer.secureTransport: {advice: use peerTls}
auth.peer.useAutoTLS: {advice: use peerTls=cert-manager}
automountServiceAccountToken: {accepted: true, advice: "remove it, because autopilot needs the token to read the StatefulSet"}
command: {advice: set flags in config}
configuration: {advice: use config}
containerPorts.client: {accepted: 2379, advice: use port 2379}
containerPorts.metrics: {accepted: 2381, advice: use port 2381}
containerPorts.peer: {accepted: 2380, advice: use port 2380}
customLivenessProbe: {advice: use livenessProbe}
customReadinessProbe: {advice: use readinessProbe}
customStartupProbe: {advice: use startupProbe}
defrag: {advice: "remove it, and run kvctl defrag if an alert asks for it"}
diagnosticMode: {advice: "use kubectl debug, or set enabled=false in startupProbe and livenessProbe"}
disasterRecovery: {advice: "use backupTo for a continuous backup, or backup=true for hourly snapshots"}
existingConfigmap: {advice: use config}
extraDeploy: {advice: put the objects into a parent chart}
extraEnvVarsCM: {advice: "use config for settings, and extraEnvVars for other variables"}
extraEnvVarsSecret: {advice: "use config for settings, and extraEnvVars for other variables"}
extraVolumeClaimTemplates: {advice: "use extraVolumes, or add the claim templates with a post-renderer"}
hostAliases: {advice: "add the names to the cluster's DNS, or add the aliases with a post-renderer"}
image.debug: {advice: use config.log-level=debug}
initContainers: {advice: add them with a post-renderer}
initialClusterState: {advice: "remove it, because autopilot decides whether a member bootstraps or joins"}
initialClusterToken: {advice: use config.initial-cluster-token}
kubeVersion: {advice: use helm template --kube-version}
lifecycleHooks: {advice: "remove it, because the chart's preStop hook hands over leadership and autopilot removes surplus members"}
logLevel: {accepted: info, advice: use config.log-level}
maxProcs: {advice: use config.worker-threads}
metrics.podAnnotations: {advice: "use podAnnotations, with port 2381"}
metrics.podMonitor: {advice: use monitoring=true}
metrics.prometheusRule: {advice: use monitoring=true}
metrics.useSeparateEndpoint: {advice: "remove it, because port 2381 always serves metrics"}
nameOverride: {advice: use fullnameOverride}
namespaceOverride: {advice: use Helm's --namespace}
networkPolicy.allowExternal: {accepted: true, advice: "remove it, set networkPolicy.enabled=false, and restrict clients with your own NetworkPolicy"}
networkPolicy.allowExternalEgress: {advice: "use networkPolicy.extraEgress, where [{}] allows all egress"}
networkPolicy.extraIngress: {advice: put the rules into an additional NetworkPolicy}
networkPolicy.ingressNSMatchLabels: {advice: "remove it, set networkPolicy.enabled=false, and restrict clients with your own NetworkPolicy"}
networkPolicy.ingressNSPodMatchLabels: {advice: "remove it, set networkPolicy.enabled=false, and restrict clients with your own NetworkPolicy"}
nodeAffinityPreset.type: {advice: use affinity}
persistence.accessMode: {accepted: ReadWriteOnce, advice: use ReadWriteOnce}
persistence.accessModes: {accepted: [ReadWriteOnce], advice: "use [ReadWriteOnce]"}
persistence.annotations: {advice: annotate the claims with kubectl}
persistence.labels: {advice: label the claims with kubectl}
persistence.selector: {advice: use persistence.storageClass}
persistentVolumeClaimRetentionPolicy: {advice: "remove it, and delete unused claims with kubectl"}
podAffinityPreset: {advice: use affinity}
podManagementPolicy: {accepted: Parallel, advice: "use Parallel, because no member is ready without a quorum"}
preUpgradeJob: {advice: "remove it, because autopilot removes surplus members"}
removeMemberOnContainerTermination: {advice: "remove it, because autopilot removes surplus members"}
resourcesPreset: {accepted: none, advice: "use resources, as in examples/small.yaml"}
runtimeClassName: {advice: set it with a post-renderer}
schedulerName: {accepted: default-scheduler, advice: set it with a post-renderer}
service.clientPortNameOverride: {advice: "use the port name etcd-client, or etcd-client-ssl with TLS"}
service.clusterIP: {advice: "use the chart's headless Service instead of None, or create your own Service for a fixed address"}
service.enabled: {accepted: true, advice: "remove it, because the chart always creates the client Service"}
service.externalIPs: {advice: "use service.type=LoadBalancer, or create your own Service"}
service.externalTrafficPolicy: {accepted: Cluster, advice: create your own Service}
service.extraPorts: {advice: create your own Service}
service.headless.annotations: {advice: use commonAnnotations}
service.loadBalancerClass: {advice: create your own Service}
service.loadBalancerIP: {advice: use your cloud's annotation in service.annotations}
service.loadBalancerSourceRanges: {advice: "use service.type=ClusterIP, and create your own LoadBalancer Service with these ranges"}
service.metricsPortNameOverride: {advice: use the headless Service's port named metrics}
service.nodePorts.client: {advice: "use service.type=NodePort for an assigned port, or create your own Service for a fixed one"}
service.nodePorts.metrics: {advice: create your own Service for port 2381}
service.nodePorts.peer: {advice: "remove it, because only members need the peer port"}
service.peerPort: {accepted: 2380, advice: use port 2380}
service.peerPortNameOverride: {advice: use the headless Service's port named peer}
service.port: {accepted: 2379, advice: use port 2379}
service.ports.client: {accepted: 2379, advice: use port 2379}
service.ports.metrics: {accepted: 2381, advice: use port 2381 of the headless Service}
service.ports.peer: {accepted: 2380, advice: use port 2380}
service.sessionAffinity: {accepted: None, advice: "remove it, because any member can serve any client"}
service.sessionAffinityConfig: {advice: "remove it, because any member can serve any client"}
shareProcessNamespace: {advice: "remove it, because the probes use HTTP and leave no processes behind"}
sidecars: {advice: add them with a post-renderer}
startFromSnapshot: {advice: "use restoreFrom for a continuous backup, or follow to copy a running etcd"}
terminationGracePeriodSeconds: {accepted: 60, advice: "use 60, or change it with a post-renderer"}
updateStrategy: {accepted: {type: RollingUpdate}, advice: use the type RollingUpdate}
usePasswordFiles: {advice: "remove it, because the chart passes the password from its Secret in an environment variable"}
volumePermissions: {advice: use podSecurityContext.fsGroup}
