# Admits members to the peer port, clients to the client port, and monitoring to the metrics port. Requires a
# network plugin that enforces policies.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - policies.yaml
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
