# The private CA of the S3 server that holds the continuous backup.
#
#   kubectl -n kvd create secret generic etcd-backup-ca --from-file=ca.crt
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: statefulset.yaml
