# For any cluster, including kind, k3s and minikube: uses the default StorageClass and a ClusterIP Service,
# and lets members share a node if there are too few nodes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: storage.k8s.io/v1
      kind: StorageClass
      metadata:
        name: ssd
      $patch: delete
  - target:
      kind: Service
      name: etcd-client
    patch: |
      - op: replace
        path: /spec/type
        value: ClusterIP
  # Patches the backup component's claim if that component is listed first. Otherwise the claim inherits the
  # members' class.
  - target:
      kind: PersistentVolumeClaim
      name: etcd-backup
    patch: |
      - op: remove
        path: /spec/storageClassName
  - target:
      kind: StatefulSet
      name: etcd
    patch: |
      - op: remove
        path: /spec/volumeClaimTemplates/0/spec/storageClassName
      - op: add
        path: /spec/template/spec/affinity
        value:
          podAntiAffinity:
            preferredDuringSchedulingIgnoredDuringExecution:
              - weight: 100
                podAffinityTerm:
                  topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      app: etcd
