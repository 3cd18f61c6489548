# cert-manager issues and renews the Secrets of the component tls. A CA of this namespace's
# own: put your own Issuer's name into the Certificates to use another.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificates.yaml
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
