# nginx in front of the REST API, behind a load balancer: one HTTP port for /v3, /v2, /version and
# /health. gRPC clients go to etcd-client.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - nginx.yaml
# Flux's variable substitution would rewrite the variables in these files.
generatorOptions:
  annotations:
    kustomize.toolkit.fluxcd.io/substitute: disabled
configMapGenerator:
  - name: kvd-front
    files:
      - nginx.conf
patches:
  - target:
      kind: Service
      name: kvd-front
    path: internal.yaml
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
