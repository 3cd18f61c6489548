{{/*
Prints the effective values as JSON. Every template reads them instead of .Values.

This is the only place that knows the names of charts up to 0.3.0. A current name wins unless it is null or "".
The defaults are here and not in values.yaml, where they would hide the older names, and where
`helm upgrade --reuse-values` would not see them.
*/}}
{{- define "kvd.values" }}
  {{- $values := .Values | toJson | fromJson }}
  {{- $global := $values.global | default dict }}
  {{- $name := $values.fullnameOverride | default "etcd" }}
  {{- $_ := set $values "enabled" (ne (toString $values.enabled) "false") }}
  {{- $_ := set $values "fullname" $name }}
  {{- $_ := set $values "namespace" .Release.Namespace }}
  {{- $_ := set $values "clusterDomain" ($values.clusterDomain | default "cluster.local") }}
  {{- $_ := set $values "replicaCount" ($values.replicaCount | default $values.replicas | default 3) }}
  {{- $_ := set $values "monitoringNamespace" ($values.monitoringNamespace | default "monitoring") }}
  {{- $_ := set $values "runbookUrl" ($values.runbookUrl | default (index .Chart.Annotations "kvd/runbooks")) }}
  {{- range list "commonLabels" "commonAnnotations" "podLabels" "podAnnotations" "config" "follow" "pdb" }}
    {{- $_ := set $values . (get $values . | default dict) }}
  {{- end }}
  {{- $_ := set $values.pdb "create" (ne (toString $values.pdb.create) "false") }}

  {{- $image := ternary $values.image dict (kindIs "map" $values.image) }}
  {{- $_ := set $values "image" (include "kvd.image" .) }}
  {{- $_ := set $values "imagePullPolicy" $image.pullPolicy }}
  {{- $pullSecrets := list }}
  {{- range list $global.imagePullSecrets $values.imagePullSecrets $image.pullSecrets }}
    {{- range . }}
      {{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
    {{- end }}
  {{- end }}
  {{- $_ := set $values "imagePullSecrets" (uniq $pullSecrets) }}

  {{- /* Older charts ignored the global classes, and the class of a running release cannot change. */}}
  {{- $class := ($values.storage).class }}
  {{- with $values.persistence }}
    {{- $class = coalesce $global.storageClass .storageClass $class $global.defaultStorageClass }}
  {{- end }}
  {{- $_ := set $values "persistence" (dict
    "enabled" (ne (toString ($values.persistence).enabled) "false")
    "size" (coalesce ($values.persistence).size ($values.storage).size "8Gi")
    "storageClass" $class) }}

  {{- $account := $values.serviceAccount | default dict }}
  {{- $_ := set $account "create" (ne (toString $account.create) "false") }}
  {{- $_ := set $account "name" ($account.name | default (ternary $name "default" $account.create)) }}
  {{- $_ := set $account "annotations" ($account.annotations | default $values.serviceAccountAnnotations) }}
  {{- $_ := set $values "serviceAccount" $account }}

  {{- with $values.autoCompactionMode }}
    {{- $_ := set $values.config "auto-compaction-mode" . }}
  {{- end }}
  {{- with include "kvd.text" $values.autoCompactionRetention }}
    {{- $_ := set $values.config "auto-compaction-retention" . }}
  {{- end }}

  {{- if not (kindIs "map" $values.networkPolicy) }}
    {{- $_ := set $values "networkPolicy" (dict "enabled" $values.networkPolicy) }}
  {{- end }}

  {{- /* YAML reads `off` without quotes as false. */}}
  {{- range list "clientTls" "peerTls" }}
    {{- $mode := include "kvd.text" (get $values .) | default $values.tls | default "off" }}
    {{- $_ := set $values . (replace "false" "off" $mode) }}
  {{- end }}
  {{- $_ := set $values "clientCertAuth" (ne (toString $values.clientCertAuth) "false") }}
  {{- $_ := set $values "clientMtls" (and $values.clientCertAuth (ne $values.clientTls "off")) }}
  {{- if eq (get $values.config "audit-log-level" | toString) "false" }}
    {{- $_ := set $values.config "audit-log-level" "off" }}
  {{- end }}

  {{- /* rootSecret is set if authentication is on, and rootPassword if the chart creates that Secret. */}}
  {{- $rbac := ($values.auth).rbac | default dict }}
  {{- if or $rbac.create $rbac.enabled (not (has false (list $rbac.create $rbac.enabled))) }}
    {{- if $rbac.existingSecret }}
      {{- $key := $rbac.existingSecretPasswordKey | default "password" }}
      {{- $_ := set $values "rootSecret" (dict "name" $rbac.existingSecret "key" $key) }}
    {{- else if include "kvd.text" $rbac.rootPassword }}
      {{- $_ := set $values "rootSecret" (dict "name" $name "key" "etcd-root-password") }}
      {{- $_ := set $values "rootPassword" (include "kvd.text" $rbac.rootPassword) }}
    {{- end }}
  {{- end }}

  {{- /* authFile has the kinds that the user has listed. An empty list counts, because it can prune. */}}
  {{- $_ := set $values "authFile" dict }}
  {{- range $kind, $entries := pick ($values.auth | default dict) "users" "roles" "quotas" "limits" }}
    {{- if kindIs "slice" $entries }}{{ $_ := set $values.authFile $kind $entries }}{{ end }}
  {{- end }}

  {{- /* peerName is the name to which the chart restricts the peer port. It knows only those that it issues. */}}
  {{- $hasOwnFiles := contains "/etc/kvd-tls/peer/" (toJson $values.extraVolumeMounts) }}
  {{- range $prefix, $settings := dict "" $values.config "peer-" (get $values.config "peer-transport-security" | default dict) }}
    {{- range $key, $value := $settings }}
      {{- $flag := print $prefix (lower $key) }}
      {{- if regexMatch "^peer-(cert-)?allowed-" $flag }}
        {{- /* An empty name allows every certificate, so it must not override the chart's. */}}
        {{- if join "" $value }}{{ $_ := set $values "hasOwnPeerName" true }}{{ else }}{{ $_ := unset $settings $key }}{{ end }}
      {{- else if and $value (regexMatch "^peer-.*(cert|key|ca)-file$" $flag) }}
        {{- $hasOwnFiles = true }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if and (eq $values.peerTls "cert-manager") (not $values.hasOwnPeerName) (not $hasOwnFiles) }}
    {{- $_ := set $values "peerName" (print $name "-peer") }}
  {{- end }}

  {{- /* isPeerPortExposed is true if the peer port lets clients bypass their authentication, unless a policy closes it. */}}
  {{- $clientSecurity := merge dict (get $values.config "client-transport-security" | default dict) $values.config }}
  {{- $hasOwnMtls := or (eq (get $clientSecurity "client-cert-auth" | toString) "true") (get $clientSecurity "trusted-ca-file") }}
  {{- $copiesUsers := and $values.follow.endpoints $values.follow.existingSecret }}
  {{- $mustAuthenticate := or $values.rootSecret $values.clientMtls $hasOwnMtls $copiesUsers }}
  {{- $isPeerPortClosed := and (ne $values.peerTls "off") (or $values.peerName $values.hasOwnPeerName) }}
  {{- $_ := set $values "isPeerPortExposed" (not (or (not $mustAuthenticate) $isPeerPortClosed)) }}

  {{- $backupUrl := $values.backupTo | default $values.restoreFrom | default "" }}
  {{- if hasPrefix "file://" $backupUrl }}
    {{- $_ := set $values "backupPath" (trimPrefix "file://" $backupUrl) }}
  {{- end }}
  {{- toJson $values }}
{{- end }}

{{/* Prints the image reference. The default is the image of a published chart, or kvd:local in a checkout. */}}
{{- define "kvd.image" }}
  {{- $image := .Values.image | default dict }}
  {{- if kindIs "string" $image }}
    {{- $image }}
  {{- else }}
    {{- $published := index .Chart.Annotations "kvd/image" | default "/kvd" | splitn "/" 2 }}
    {{- $registry := ternary $published._0 "" (empty $image.repository) }}
    {{- if $image }}
      {{- $registry = coalesce (.Values.global).imageRegistry $image.registry $registry }}
    {{- end }}
    {{- $name := list $registry ($image.repository | default $published._1) | compact | join "/" }}
    {{- if $image.digest }}
      {{- $name }}@{{ $image.digest }}
    {{- else }}
      {{- $name }}:{{ include "kvd.text" $image.tag | default (ternary "local" .Chart.AppVersion (eq $name "kvd")) }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* Prints a scalar: nothing for null, and a large number without an exponent. */}}
{{- define "kvd.text" }}
  {{- if kindIs "string" . }}{{ . }}{{ else if not (kindIs "invalid" .) }}{{ toJson . }}{{ end }}
{{- end }}

{{/* Prints a quantity such as 1.5Gi as a whole number of MiB. */}}
{{- define "kvd.mebibytes" }}
  {{- $unit := regexFind "[A-Za-z]+$" . }}
  {{- $bytes := dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
  {{- div (mulf (trimSuffix $unit .) (get $bytes $unit) | int64) 1048576 }}
{{- end }}
