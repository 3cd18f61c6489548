# Google Cloud disks, using the in-tree provisioner of Kubernetes before 1.28.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - ../../base
components:
  - ../../components/storage-gce-in-tree
