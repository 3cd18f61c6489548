# Has no effect, because autopilot is always on. It exists for kustomizations that refer to it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
labels:
  - pairs: {}
