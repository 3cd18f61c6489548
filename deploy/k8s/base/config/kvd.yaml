# The members' configuration; see docs/flags.md. render.sh fills in the placeholders for each pod.
name: "@NAME@"
data-dir: /var/run/etcd/default.etcd

listen-peer-urls: "@SCHEME@://0.0.0.0:2380"
listen-client-urls: "@SCHEME@://0.0.0.0:2379"
listen-metrics-urls: http://0.0.0.0:2381
advertise-client-urls: "@SCHEME@://@NAME@.etcd.@NAMESPACE@.svc:2379"
initial-advertise-peer-urls: "@SCHEME@://@NAME@.etcd:2380"

# Members bootstrap, join, replace lost disks and leave automatically; see docs/autopilot.md.
initial-cluster-state: auto
initial-cluster-token: etcd-cluster-1
# The headless Service: every pod, ready or not.
discovery-dns: etcd
# This StatefulSet's spec.replicas is the desired number of members.
autopilot-statefulset: etcd
# How long a new member must be healthy before it can vote.
autopilot-stabilization-time: "10s"

auto-compaction-mode: periodic
auto-compaction-retention: "1h"
# Fits a 1 GiB volume: two copies of the store during a catch-up or repair, and 192 MiB for the log.
quota-backend-bytes: 402653184
