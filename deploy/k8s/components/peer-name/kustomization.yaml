# Admits only certificates with the common name etcd-peer on the peer port. Without that, any client certificate
# can read and write all data there. make-certs.sh and the cert-manager component issue this name.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: etcd-config
    behavior: merge
    files:
      - peer-name.yaml
