# The settings of this member. Every flag of `kvd --help` can be a key; etcd's config files work, too.
# Restart the service after a change: systemctl restart kvd

name: kvd1
data-dir: /var/lib/kvd

# Local clients only. For remote clients, add an address that they can reach, and use TLS.
listen-client-urls: http://127.0.0.1:2379
advertise-client-urls: http://127.0.0.1:2379

# Peer addresses. The initial-* settings apply only to the first start.
listen-peer-urls: http://127.0.0.1:2380
initial-advertise-peer-urls: http://127.0.0.1:2380
initial-cluster: kvd1=http://127.0.0.1:2380

# How much history to keep. Without compaction, old revisions fill the store.
auto-compaction-retention: 1h
