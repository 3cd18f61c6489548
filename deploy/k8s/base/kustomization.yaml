apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - namespace.yaml
  - storageclass.yaml
  - services.yaml
  - rbac.yaml
  - pdb.yaml
  - statefulset.yaml
# Flux's variable substitution would rewrite the variables in these files.
generatorOptions:
  annotations:
    kustomize.toolkit.fluxcd.io/substitute: disabled
configMapGenerator:
  - name: etcd-config
    files:
      - config/kvd.yaml
      - config/render.sh
      - config/prestop.sh
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
