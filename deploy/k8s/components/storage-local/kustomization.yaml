# Local disks, which are fast but are lost with their node. See volumes-example.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StorageClass
      name: ssd
    path: class.yaml
  # Outside a cloud, no annotation keeps a load balancer private.
  - target:
      kind: Service
      name: etcd-client
    patch: |
      - op: replace
        path: /spec/type
        value: ClusterIP
