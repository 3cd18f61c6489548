# Fits all members on one small node, as in kind or minikube. Their requests are below their limits, so they
# are among the first to be killed if the node runs out of memory.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StatefulSet
      name: etcd
    patch: |
      - op: remove
        path: /spec/template/spec/affinity
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value:
          requests:
            cpu: 100m
            memory: 256Mi
          limits:
            memory: 1Gi
