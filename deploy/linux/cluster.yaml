# A cluster on 10.0.0.1, 10.0.0.2 and 10.0.0.3. Copy this file to /etc/kvd/kvd.yaml on each machine before the
# first start, and put that machine's name and address in the first five settings.

name: kvd1
listen-client-urls: http://10.0.0.1:2379,http://127.0.0.1:2379
advertise-client-urls: http://10.0.0.1:2379
listen-peer-urls: http://10.0.0.1:2380
initial-advertise-peer-urls: http://10.0.0.1:2380

# The same on all three.
data-dir: /var/lib/kvd
initial-cluster: kvd1=http://10.0.0.1:2380,kvd2=http://10.0.0.2:2380,kvd3=http://10.0.0.3:2380
initial-cluster-token: my-cluster
quota-backend-bytes: auto
auto-compaction-retention: 1h

# Any host that can reach these addresses can read and write all data. For a configuration with TLS and users,
# see docs/tls.md.
