# Local disks.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - ../../base
components:
  - ../../components/storage-local
