# A continuous backup to a bucket: docs/backup.md. Change the destination in backup.yaml. Credentials are variables in
# a Secret, unless the pods have an identity that may use the bucket:
#
#   kubectl -n kvd create secret generic etcd-backup \
#     --from-literal=AWS_REGION=… --from-literal=AWS_ACCESS_KEY_ID=… --from-literal=AWS_SECRET_ACCESS_KEY=…
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: etcd-config
    behavior: merge
    files:
      - backup.yaml
