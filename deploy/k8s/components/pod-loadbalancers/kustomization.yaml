# A load balancer for each of the first three members, for external clients that choose their member. Add a
# Service for each further member.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - services.yaml
patches:
  - target:
      kind: Service
      name: etcd-[0-9]+
    path: internal.yaml
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
