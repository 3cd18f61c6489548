# mTLS for peers and clients. Requires the Secrets etcd-server-tls, etcd-peer-tls and etcd-client-tls, each
# with ca.crt, tls.crt and tls.key. Create them with the cert-manager component or make-certs.sh. Members
# reload changed Secrets without a restart.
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
