# Services as people write them for etcd, in which only the image has been replaced. See jobs/image.
x-urls: &urls
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_ADVERTISE_CLIENT_URLS: http://etcd:2379

services:
  # Bitnami's default directory, as with APISIX.
  etcd:
    image: kvd:local
    environment:
      <<: *urls
      ALLOW_NONE_AUTHENTICATION: "yes"
      ETCD_ENABLE_V2: "true"
    volumes: ["bitnami:/bitnami/etcd"]
    ports: ["127.0.0.1:12379:2379"]

  # The working directory of etcd's image.
  upstream:
    image: kvd:local
    environment: *urls
    volumes: ["upstream:/var/lib/etcd"]
    ports: ["127.0.0.1:22379:2379"]

  # A named volume, as in etcd's manual.
  named:
    image: kvd:local
    command: /usr/local/bin/etcd --data-dir /etcd-data
    environment: *urls
    volumes: ["named:/etcd-data"]
    ports: ["127.0.0.1:32379:2379"]

  # A host directory that Docker creates as root, as with Milvus.
  bound:
    image: kvd:local
    command: etcd -listen-client-urls http://0.0.0.0:2379 -advertise-client-urls=http://bound:2379 --data-dir /etcd
    healthcheck:
      test: [CMD, etcdctl, endpoint, health]
    volumes: ["/root/volumes/etcd:/etcd"]
    ports: ["127.0.0.1:42379:2379"]

volumes:
  bitnami:
  upstream:
  named:
