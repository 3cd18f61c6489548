{{- /* The manifests of deploy/k8s, as deploy/helm/build has rendered them, with the values put in. */}}
{{- if ne (toString .Values.enabled) "false" }}
{{- $it := dict "root" . }}
{{- include "kvd.resolve" $it }}
{{- $values := $it.values }}
{{- $_ := set $it "files" (dict "kvd.yaml" (include "kvd.config" $it)) }}
{{- range list "render.sh" "prestop.sh" }}{{ $_ := set $it.files . ($.Files.Get (printf "config/%s" .)) }}{{ end }}

{{- /* Pods that are not updated need the ConfigMaps of their chart. Without a look at those, 0.2.0's are made again. */}}
{{- $oldMaps := dict }}
{{- range $it.oldMaps }}{{ $_ := set $oldMaps .metadata.name .data }}{{ end }}
{{- $remakesMaps := and $it.isOffline (eq $it.name "etcd") }}
{{- if $remakesMaps }}
  {{- $config := include "kvd.config" (set (omit $it "clientTls") "clientTls" $it.peerTls) }}
  {{- $name := ternary "etcd-config-gf9h7d84gh" "etcd-config-hk88mb7g2c" (eq $it.peerTls "off") }}
  {{- $_ := set $oldMaps $name (merge (dict "kvd.yaml" $config) $it.files) }}
{{- end }}

{{- $suffix := ternary "" "-tls" (eq $it.clientTls "off") }}
{{- $files := list (print "members" $suffix) }}
{{- if has "cert-manager" (list $it.clientTls $it.peerTls) }}{{ $files = append $files "certificates" }}{{ end }}
{{- if $values.backup }}{{ $files = append $files (print "backup" $suffix) }}{{ end }}
{{- if $values.monitoring }}{{ $files = append $files "monitoring" }}{{ end }}
{{- if $values.networkPolicy }}{{ $files = append $files "networkpolicy" }}{{ end }}
{{- range $file := $files }}
{{- range $.Files.Get (printf "files/%s.yaml" $file) | splitList "\n---\n" }}
  {{- $object := fromYaml . }}
  {{- $id := print $object.kind (trimPrefix "FULL-NAME" $object.metadata.name) }}
  {{- $object = toJson $object | replace "RELEASE-NAMESPACE" $it.namespace | replace "FULL-NAME" $it.name | fromJson }}
  {{- $metadata := $object.metadata }}
  {{- $spec := $object.spec }}
  {{- if eq $id "StatefulSet" }}
    {{- $_ := set $spec "replicas" (int $values.replicas) }}
    {{- include "kvd.member" (set $it "pod" $spec.template) }}
    {{- range $spec.volumeClaimTemplates }}
      {{- $_ := set .spec.resources.requests "storage" $values.storage.size }}
      {{- if $values.storage.class }}{{ $_ := set .spec "storageClassName" $values.storage.class }}{{ end }}
    {{- end }}
  {{- else if eq $object.kind "CronJob" }}
    {{- include "kvd.pod" (set $it "pod" $spec.jobTemplate.spec.template) }}
    {{- if eq $id "CronJob-backup" }}{{ include "kvd.login" $it }}{{ end }}
  {{- else if eq $id "ServiceAccount" }}
    {{- with $values.serviceAccountAnnotations }}{{ $_ := set $metadata "annotations" . }}{{ end }}
  {{- else if eq $id "NetworkPolicy-egress" }}
    {{- $port := $values.backupPort | default 443 | int }}
    {{- if ne $port 443 }}{{ $_ := set $spec "egress" (append $spec.egress (dict "ports" (list (dict "port" $port)))) }}{{ end }}
  {{- else if eq $id "PersistentVolumeClaim-backup" }}
    {{- $_ := set $metadata "annotations" (dict "helm.sh/resource-policy" "keep") }}
    {{- $_ := set $spec.resources.requests "storage" $it.backupSize }}
    {{- with $values.storage.class }}{{ $_ := set $spec "storageClassName" . }}{{ end }}
  {{- else if eq $id "Service" }}
    {{- $_ := set $metadata "annotations" $it.kept }}
  {{- else if eq $id "Service-client" }}
    {{- $_ := set $spec "type" $values.service.type }}
    {{- $_ := set $metadata "annotations" (merge (dict) ($values.service.annotations | default dict) $metadata.annotations) }}
  {{- else if has $id (list "ServiceMonitor" "PrometheusRule") }}
    {{- with (($values.metrics).serviceMonitor).labels }}{{ $_ := mergeOverwrite $metadata.labels . }}{{ end }}
    {{- if ne $it.name "etcd" }}{{ $object = toJson $object | replace ".*etcd.*" $it.name | fromJson }}{{ end }}
  {{- else if has $id (list "Certificate-server" "Certificate-client" "Certificate-peer") }}
    {{- if ne (ternary $it.peerTls $it.clientTls (eq $id "Certificate-peer")) "cert-manager" }}{{ $object = dict }}{{ end }}
  {{- else if hasPrefix "ConfigMap-config" $id }}
    {{- $object = dict }}
  {{- else if hasPrefix "ConfigMap-backup" $id }}
    {{- if $remakesMaps }}{{ $_ := set $oldMaps "etcd-backup-599cgh54d8" $object.data }}{{ end }}
    {{- $_ := unset $oldMaps $metadata.name }}
  {{- else if and (eq $metadata.name "kvd-dashboard") (ne $it.name "etcd") }}
    {{- $_ := set $metadata "name" (print $it.name "-kvd-dashboard") }}
  {{- end }}
  {{- with $object }}
---
{{ toYaml . }}
  {{- end }}
{{- end }}
{{- end }}

{{- range $name, $data := $oldMaps }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote $it.namespace }}
  labels:
    app.kubernetes.io/name: kvd
    app.kubernetes.io/part-of: kvd
{{ toYaml (dict "data" $data) }}
{{- end }}
{{- end }}
