# Everything that goes together, as one would run it: TLS, monitoring, backups, policies.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - ../../base
components:
  - ../../components/tls
  - ../../components/cert-manager
  - ../../components/monitoring
  - ../../components/backup-to
  - ../../components/backup
  - ../../components/backup-tls
  - ../../components/networkpolicy
