# A scalable swarm service. Its members discover each other, join, recover and leave automatically.
#
#   docker node update --label-add kvd=true NODE        on each node that may have a member
#   docker stack deploy --compose-file swarm-scale.yaml kvd
#   docker service scale kvd_etcd=5
#
# A member's identity is its node's name and `data` volume, so each node runs at most one task. Label exactly
# as many nodes as there are tasks. With spare nodes, even a brief outage moves a task to an empty disk, which
# replaces the member and copies all data. If all tasks move to empty disks at once, they bootstrap a new,
# empty cluster.
#
# `tasks.etcd` resolves to all tasks, and individual tasks have no DNS name, so members probe each address
# (KVD_AUTOPILOT_FIND_PEERS). They read the desired size from the Docker API through the `docker-api` proxy
# (docker-api.conf), which requires the stack to be named kvd.
#
# There is no health check: Docker lists only healthy tasks in `tasks.etcd`, but members must find each other
# before they can be healthy.

# Docker 20.10 refuses a stack without a version.
version: "3.8"

services:
  etcd:
    image: ${KVD_IMAGE:-kvd:local}
    stop_grace_period: 45s
    read_only: true
    cap_drop: [ALL]
    networks: [members]
    healthcheck:
      disable: true
    environment:
      # The suffix keeps autopilot from reading a number in the node's name as an ordinal.
      KVD_NAME: "{{.Node.Hostname}}.etcd"
      KVD_INITIAL_ADVERTISE_PEER_URLS: "http://{{.Node.Hostname}}.etcd:2380"
      KVD_ADVERTISE_CLIENT_URLS: http://tasks.etcd:2379
      KVD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      KVD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      KVD_INITIAL_CLUSTER_STATE: auto
      KVD_INITIAL_CLUSTER_TOKEN: etcd-cluster-1
      KVD_DISCOVERY_DNS: tasks.etcd
      KVD_AUTOPILOT_FIND_PEERS: "true"
      KVD_AUTOPILOT_BOOTSTRAP_EXPECT: "3"
      KVD_AUTOPILOT_DESIRED_REPLICAS_URL: http://docker-api:8080/services/kvd_etcd
      KVD_DATA_DIR: /var/lib/kvd/default.etcd
      KVD_AUTO_COMPACTION_RETENTION: 1h
    volumes: ["data:/var/lib/kvd"]
    deploy:
      replicas: 3
      endpoint_mode: dnsrr
      placement:
        max_replicas_per_node: 1
        constraints: [node.labels.kvd == true]
      restart_policy:
        condition: any
        delay: 2s
      update_config:
        order: stop-first
        parallelism: 1
        delay: 30s
        failure_action: pause

  docker-api:
    image: docker.io/nginxinc/nginx-unprivileged:1.29-alpine
    # The socket is root's.
    user: "0:0"
    command: [nginx, -c, /etc/docker-api/nginx.conf, -g, "daemon off;"]
    cap_drop: [ALL]
    # nginx's worker exits if it cannot set its groups.
    cap_add: [SETGID]
    networks: [members]
    configs:
      - source: docker-api
        target: /etc/docker-api/nginx.conf
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    deploy:
      placement:
        constraints: [node.role == manager]

networks:
  members:
    driver: overlay

volumes:
  data:

configs:
  docker-api:
    file: ./docker-api.conf
