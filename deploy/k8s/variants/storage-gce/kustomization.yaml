# Google Cloud disks, using the CSI driver.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - ../../base
components:
  - ../../components/storage-gce
