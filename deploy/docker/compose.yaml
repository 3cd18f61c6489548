# Three members on one Docker engine: docker compose -f deploy/docker/compose.yaml up --wait
#
# The client ports 2379, 22379 and 32379 are published only to this machine. `docker compose down` keeps the
# data, and `down --volumes` deletes it.
name: kvd

x-member: &member
  image: ${KVD_IMAGE:-kvd:local}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-settings: &settings
  KVD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  KVD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  KVD_INITIAL_CLUSTER: etcd-0=http://etcd-0:2380,etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380
  KVD_INITIAL_CLUSTER_TOKEN: etcd-cluster-1
  KVD_DATA_DIR: /var/lib/kvd/default.etcd
  KVD_AUTO_COMPACTION_RETENTION: 1h

services:
  etcd-0:
    <<: *member
    # Builds the image for all members. Compose would run one build for each service that has this key.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    hostname: etcd-0
    environment:
      <<: *settings
      KVD_NAME: etcd-0
      KVD_ADVERTISE_CLIENT_URLS: http://etcd-0:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-0:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["etcd-0:/var/lib/kvd"]
  etcd-1:
    <<: *member
    hostname: etcd-1
    environment:
      <<: *settings
      KVD_NAME: etcd-1
      KVD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["etcd-1:/var/lib/kvd"]
  etcd-2:
    <<: *member
    hostname: etcd-2
    environment:
      <<: *settings
      KVD_NAME: etcd-2
      KVD_ADVERTISE_CLIENT_URLS: http://etcd-2:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-2:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["etcd-2:/var/lib/kvd"]

volumes:
  etcd-0:
  etcd-1:
  etcd-2:
