# Saves hourly snapshots to a separate volume, and test-restores the newest one every day. Add backup-s3 to
# copy them to a bucket.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
components:
  - claim
resources:
  - cronjob.yaml
  - drill.yaml
# Flux's variable substitution would rewrite the variables in these files.
generatorOptions:
  annotations:
    kustomize.toolkit.fluxcd.io/substitute: disabled
configMapGenerator:
  - name: etcd-backup
    files:
      - backup.sh
      - drill.sh
patches:
  - path: size.yaml
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
