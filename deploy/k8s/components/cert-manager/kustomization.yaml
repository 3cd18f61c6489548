# cert-manager issues and renews the tls component's Secrets, using a CA dedicated to this namespace. To use
# another CA, put your Issuer's name into the Certificates.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificates.yaml
components:
  - ../peer-name
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
