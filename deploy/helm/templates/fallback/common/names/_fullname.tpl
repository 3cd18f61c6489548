{{/*
APISIX's chart calls this helper of Bitnami's library on its etcd dependency, to find the root password's Secret.

All charts of a release share their helpers, and Helm prefers the definition with the shortest path. This file is
nested so that the library of a neighbouring chart wins. In case it does not, this follows Helm's usual naming rule.
*/}}
{{- define "common.names.fullname" }}
  {{- $chart := .Values.nameOverride | default .Chart.Name }}
  {{- $name := ternary .Release.Name (print .Release.Name "-" $chart) (contains $chart .Release.Name) }}
  {{- .Values.fullnameOverride | default $name | trunc 63 | trimSuffix "-" }}
{{- end }}
