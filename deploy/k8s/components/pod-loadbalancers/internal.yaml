- op: add
  path: /metadata/annotations
  value:
    # Requests a private address from the clouds that support these annotations.
    networking.gke.io/load-balancer-type: Internal
    service.beta.kubernetes.io/aws-load-balancer-internal: "true"
    service.beta.kubernetes.io/aws-load-balancer-scheme: internal
    service.beta.kubernetes.io/azure-load-balancer-internal: "true"
    service.beta.kubernetes.io/openstack-internal-load-balancer: "true"
