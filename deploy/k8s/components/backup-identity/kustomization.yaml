# Gives the members an identity in the cloud that may use the bucket of the continuous backup. Write the
# annotation of your cloud into serviceaccount.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: serviceaccount.yaml
