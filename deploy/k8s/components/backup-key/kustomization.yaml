# Encrypts the continuous backup: docs/backup.md. Keep a copy of the key outside of the cluster.
#
#   kubectl -n kvd create secret generic etcd-backup-key --from-file=key=backup.key
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: etcd-config
    behavior: merge
    files:
      - backup-key.yaml
patches:
  - path: statefulset.yaml
