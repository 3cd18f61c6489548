# What every member is started with: the flags of docs/flags.md. render.sh fills in what stands
# between @ signs, pod by pod.
name: "@NAME@"
data-dir: /var/run/etcd/default.etcd

listen-peer-urls: "@SCHEME@://0.0.0.0:2380"
listen-client-urls: "@SCHEME@://0.0.0.0:2379"
listen-metrics-urls: http://0.0.0.0:2381
advertise-client-urls: "@SCHEME@://@NAME@.etcd.@NAMESPACE@.svc:2379"
initial-advertise-peer-urls: "@SCHEME@://@NAME@.etcd:2380"

# Members begin one cluster, join it, replace lost disks and leave by themselves: docs/autopilot.md.
initial-cluster-state: auto
initial-cluster-token: etcd-cluster-1
# The headless Service: every pod, ready or not.
discovery-dns: etcd
# Its spec.replicas is the wanted number of members.
autopilot-statefulset: etcd
# A new member must be healthy for so long before it gets its vote.
autopilot-stabilization-time: "10s"

auto-compaction-mode: periodic
auto-compaction-retention: "1h"
# The disk has 1 GiB: two copies of the store while a member catches up or repairs, and 192 MiB for the log.
quota-backend-bytes: 402653184
