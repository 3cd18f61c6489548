{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- if and $values.enabled $values.monitoring }}
{{- $labels := (($values.metrics).serviceMonitor).labels | default dict }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values "labels" (mergeOverwrite (dict "app" $name) $labels)) | nindent 2 }}
spec:
  jobLabel: app
  selector:
    matchLabels:
      app: {{ quote $name }}
  endpoints:
    - port: metrics
      path: /metrics
      interval: 15s
      scrapeTimeout: 10s
---
{{- $runbooks := printf "http://%s.%s.svc:2381/ui/#/runbooks?section=" $name $values.namespace }}
{{- with $values.runbookUrl }}{{ $runbooks = print . "#" }}{{ end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values "labels" (mergeOverwrite (dict "app" "etcd") $labels)) | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yaml"
    | replace `absent(up{job=~".*(etcd|kvd).*"})` (printf `absent(up{job=~%q, namespace=%q})` $name $values.namespace)
    | replace ".*(etcd|kvd).*" (ternary ".*(etcd|kvd).*" $name (eq $name "etcd"))
    | replace "http://etcd.kvd.svc:2381/ui/#/runbooks?section=" $runbooks
    | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ if ne $name "etcd" }}{{ $name }}-{{ end }}kvd-dashboard
  {{- include "kvd.filesMetadata" (dict "values" $values "labels" (dict "grafana_dashboard" "1")) | nindent 2 }}
data:
  kvd.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
