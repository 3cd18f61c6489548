# Network policies that admit only peers, clients and monitoring.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvd
resources:
  - ../../base
components:
  - ../../components/networkpolicy
