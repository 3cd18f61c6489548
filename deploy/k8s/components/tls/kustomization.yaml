# TLS between members and towards clients, both with certificates on both sides. It wants three
# Secrets with ca.crt, tls.crt and tls.key: etcd-server-tls, etcd-peer-tls, etcd-client-tls. The
# component cert-manager has them issued; tls/make-certs.sh makes them where there is no cert-manager.
# Secrets that change are mounted anew by the kubelet, and kvd reads its files at every handshake.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: etcd-config
    behavior: merge
    files:
      - tls.yaml
patches:
  - target:
      kind: StatefulSet
      name: etcd
    path: statefulset.yaml
  # The SRV record has the name of the port, which tells clients to use TLS.
  - target:
      kind: Service
      name: etcd-client
    patch: |
      - op: replace
        path: /spec/ports/0/name
        value: etcd-client-ssl
