# The settings of the first of three machines: 10.0.0.1, 10.0.0.2 and 10.0.0.3. On each of them this is
# /etc/kvd/kvd.yaml, before the first start. On the others, write kvd2 or kvd3 for `name`, and their address in
# the four lines after it.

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

# Every host that reaches these addresses can read and write. With certificates (cert-file, key-file,
# trusted-ca-file, and the same with peer-), write https instead of http.
