# TLS everywhere, Secrets by components/tls/make-certs.sh. Only certificates with the common name etcd-peer may
# use the peer port.
# Requires Google Cloud's disk driver. Elsewhere, add the components to any-cluster: see ../../README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - ../../base
components:
  - ../../components/tls
  - ../../components/peer-name
