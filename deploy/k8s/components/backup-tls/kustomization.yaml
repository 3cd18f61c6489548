# Gives the snapshot job a client certificate. Use it when you combine the backup and tls components.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: CronJob
      name: etcd-backup
    path: cronjob.yaml
