{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- if and $values.enabled $values.networkPolicy.enabled }}
{{- $config := include "kvd.config" (list . $values (include "kvd.release" . | fromJson)) | fromYaml }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-peers
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      app: {{ quote $name }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: {{ quote $name }}
      ports:
        - port: 2379
        - port: 2380
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-clients
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      app: {{ quote $name }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 2379
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-metrics
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      app: {{ quote $name }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ quote $values.monitoringNamespace }}
      ports:
        - port: 2381
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-egress
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      app: {{ quote $name }}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: {{ quote $name }}
      ports:
        - port: 2379
        - port: 2380
    {{- include "kvd.dnsEgress" . }}
    # The Kubernetes API and object storage.
    - ports:
        - port: 443
        - port: 6443
        # The API's ports on minikube and MicroK8s. A policy sees these, not the Service's 443.
        - port: 8443
        - port: 16443
    {{- if ne ($values.backupPort | default 443 | int) 443 }}
    - ports:
        - port: {{ $values.backupPort }}
    {{- end }}
    {{- if regexMatch "(s3|gs|az)://" (cat (get $config "backup-to") (get $config "restore-from")) }}
    # The clouds' token endpoints. They run on the node, which some network plugins never match with an ipBlock.
    - ports:
        - port: 80
        - port: 988
    {{- end }}
    {{- with $config.follow }}
    {{- $ports := list }}
    {{- range join "," . | splitList "," }}
      {{- $ports = append $ports (regexFind ":[0-9]+/?$" (trim .) | trimAll ":/" | default "2379") }}
    {{- end }}
    # The source cluster of the migration.
    - ports:
        {{- range uniq $ports }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- if or (get $config "enable-distributed-tracing") (get $config "experimental-enable-distributed-tracing") }}
    {{- $address := get $config "distributed-tracing-address" | default (get $config "experimental-distributed-tracing-address") }}
    # The trace collector.
    - ports:
        - port: {{ regexFind ":[0-9]+/?$" $address | trimAll ":/" | default "4317" }}
    {{- end }}
    {{- with $values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- if or $values.authFile $values.backup }}
---
# The jobs that connect to the members.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-jobs
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
spec:
  podSelector:
    matchExpressions:
      - key: app
        operator: In
        values:
          {{- if $values.authFile }}
          - {{ $name }}-auth
          {{- end }}
          {{- if $values.backup }}
          - {{ $name }}-backup
          {{- end }}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: {{ quote $name }}
      ports:
        - port: 2379
    {{- include "kvd.dnsEgress" . }}
    {{- with $values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}

{{- /* Prints the egress rule for DNS. */}}
{{- define "kvd.dnsEgress" }}
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        # OpenShift's DNS pods listen here.
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
{{- end }}
