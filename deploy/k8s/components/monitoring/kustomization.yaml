# For the Prometheus operator: what to scrape, etcd's alerts by their own names, and a dashboard that
# Grafana's sidecar picks up.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - service-monitor.yaml
  - rules.yaml
# Flux's variable substitution would rewrite the variables in these files.
generatorOptions:
  annotations:
    kustomize.toolkit.fluxcd.io/substitute: disabled
configMapGenerator:
  - name: kvd-dashboard
    files:
      - kvd.json=dashboard.json
    options:
      disableNameSuffixHash: true
      labels:
        grafana_dashboard: "1"
labels:
  - pairs:
      app.kubernetes.io/name: kvd
      app.kubernetes.io/part-of: kvd
