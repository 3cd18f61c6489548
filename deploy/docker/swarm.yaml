# Three members on three nodes of a swarm: docker stack deploy --compose-file swarm.yaml kvd
#
# Volumes are local, so each member is a separate service, pinned to a node by a label. Set the labels once:
#
#   docker node update --label-add kvd=1 NODE-A      and kvd=2, kvd=3 on two others
#
# Peers connect to `tasks.SERVICE`, which resolves to the task's current address instead of a virtual IP.
# Clients on the kvd_members network use the same names.
#
# There is no health check: Docker resolves only healthy tasks, but members must find each other before they
# can be healthy. Use `kvctl endpoint health` instead.

# Docker 20.10 refuses a stack without a version.
version: "3.8"

x-member: &member
  image: ${KVD_IMAGE:-kvd:local}
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  networks: [members]
  healthcheck:
    disable: true

x-settings: &settings
  KVD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  KVD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  KVD_INITIAL_CLUSTER: etcd-1=http://tasks.etcd-1:2380,etcd-2=http://tasks.etcd-2:2380,etcd-3=http://tasks.etcd-3:2380
  KVD_INITIAL_CLUSTER_TOKEN: etcd-cluster-1
  KVD_DATA_DIR: /var/lib/kvd/default.etcd
  KVD_AUTO_COMPACTION_RETENTION: 1h

x-deploy: &deploy
  replicas: 1
  endpoint_mode: dnsrr
  restart_policy:
    condition: any
    delay: 2s
  update_config:
    order: stop-first
    failure_action: pause

services:
  etcd-1:
    <<: *member
    environment:
      <<: *settings
      KVD_NAME: etcd-1
      KVD_ADVERTISE_CLIENT_URLS: http://tasks.etcd-1:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: http://tasks.etcd-1:2380
    volumes: ["data:/var/lib/kvd"]
    deploy:
      <<: *deploy
      placement:
        constraints: [node.labels.kvd == 1]
  etcd-2:
    <<: *member
    environment:
      <<: *settings
      KVD_NAME: etcd-2
      KVD_ADVERTISE_CLIENT_URLS: http://tasks.etcd-2:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: http://tasks.etcd-2:2380
    volumes: ["data:/var/lib/kvd"]
    deploy:
      <<: *deploy
      placement:
        constraints: [node.labels.kvd == 2]
  etcd-3:
    <<: *member
    environment:
      <<: *settings
      KVD_NAME: etcd-3
      KVD_ADVERTISE_CLIENT_URLS: http://tasks.etcd-3:2379
      KVD_INITIAL_ADVERTISE_PEER_URLS: http://tasks.etcd-3:2380
    volumes: ["data:/var/lib/kvd"]
    deploy:
      <<: *deploy
      placement:
        constraints: [node.labels.kvd == 3]

networks:
  members:
    driver: overlay
    attachable: true

volumes:
  data:
