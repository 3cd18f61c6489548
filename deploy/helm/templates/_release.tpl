{{/*
Prints what an upgrade must keep from the running release, as JSON, and refuses changes that would lose its data.

  annotations   choices made at the installation, and the listed users, which are stored on the headless Service
  isOffline     true under `helm template`, which sees no running release
*/}}
{{- define "kvd.release" }}
  {{- $values := include "kvd.values" . | fromJson }}
  {{- $name := $values.fullname }}
  {{- $peerTls := ne $values.peerTls "off" | toString }}
  {{- $isOffline := not (lookup "v1" "ConfigMap" .Release.Namespace "") }}
  {{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- if and $statefulSet (ne (dig "spec" "selector" "matchLabels" "app" "" $statefulSet) $name) }}
    {{- fail (cat "the StatefulSet" $name "belongs to another chart. kvd does not reuse etcd's volumes, so it would start"
      "an empty store. Install kvd with another fullnameOverride, and copy the data with follow.endpoints") }}
  {{- end }}

  {{- if and $statefulSet (not $values.clientCertAuth) (not (contains "KVD_ROOT_PASSWORD" (toJson $statefulSet.spec))) }}
    {{- fail (cat "clientCertAuth=false could admit every client, because auth.rbac does not turn authentication on in a"
      "running release. Turn it on with kvctl, upgrade with auth.rbac, and only then set clientCertAuth=false") }}
  {{- end }}

  {{- /* A subchart is also installed by an upgrade of its parent. */}}
  {{- $mayExist := or $isOffline $statefulSet (lookup "v1" "Service" .Release.Namespace $name) }}
  {{- $isNew := or .Release.IsInstall (not $mayExist) | toString }}
  {{- $choices := dict "kvd/chart" .Chart.Name "kvd/peer-tls" $peerTls "kvd/auto-quota" $isNew "kvd/auto-restore" $isNew }}

  {{- range (lookup "v1" "Service" .Release.Namespace "").items }}
    {{- $annotations := .metadata.annotations | default dict }}
    {{- /* Under the alias etcd, the label alone would also match the Service of Bitnami's chart. */}}
    {{- $isOldChart := and (eq $.Chart.Name "kvd") (eq (dig "labels" "app.kubernetes.io/name" "" .metadata) "kvd") }}
    {{- $isThisChart := ternary (eq (get $annotations "kvd/chart") $.Chart.Name) $isOldChart (hasKey $annotations "kvd/chart") }}
    {{- if and .spec.publishNotReadyAddresses $isThisChart (eq (get $annotations "meta.helm.sh/release-name") $.Release.Name) }}
      {{- if ne .metadata.name $name }}
        {{- fail (printf "fullnameOverride must stay %q: another name would start a cluster with empty volumes" .metadata.name) }}
      {{- end }}
      {{- $_ := mergeOverwrite $choices (pick $annotations "kvd/peer-tls" "kvd/auto-quota" "kvd/auto-restore") }}
    {{- end }}
  {{- end }}

  {{- if ne (get $choices "kvd/peer-tls") $peerTls }}
    {{- fail (cat "peer TLS cannot be turned on or off in a running release: the members have stored their peer URLs,"
      "so they would lose their quorum. Leave tls and peerTls as they were, and set clientTls for clients."
      "For peer TLS, restore a backup into a new release with another namespace or fullnameOverride") }}
  {{- end }}
  {{- with ($values.storage).quota }}
    {{- $_ := set $choices "kvd/auto-quota" (eq . "auto" | toString) }}
  {{- end }}
  {{- with $values.authFile.users }}
    {{- $names := list }}
    {{- range . }}{{ $names = append $names .name }}{{ end }}
    {{- $_ := set $choices "kvd/users" (toJson $names) }}
  {{- end }}
  {{- dict "annotations" $choices "isOffline" $isOffline | toJson }}
{{- end }}

{{/*
Prints the users that the running release has listed, but that the values omit. Takes VALUES.

The headless Service has the last list, because a Job may have been deleted. The Jobs add the list of a failed upgrade, and
that of 0.11.0. With rollbackHook=false, Helm may lack the permission to list them.
*/}}
{{- define "kvd.droppedUsers" }}
  {{- $values := . }}
  {{- $service := lookup "v1" "Service" $values.namespace $values.fullname }}
  {{- $names := dig "metadata" "annotations" "kvd/users" "[]" $service | fromJsonArray }}
  {{- $hasLogin := contains "KVD_ROOT_PASSWORD" (lookup "apps/v1" "StatefulSet" $values.namespace $values.fullname | toJson) }}
  {{- if and $hasLogin (ne (toString ($values.auth).rollbackHook) "false") }}
    {{- range (lookup "batch/v1" "Job" $values.namespace "").items }}
      {{- if eq (dig "labels" "app" "" .metadata) (print $values.fullname "-auth") }}
        {{- range (dig "template" "metadata" "annotations" "kvd/auth.yaml" "{}" .spec | fromJson).users }}
          {{- $names = append $names .name }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range $values.authFile.users }}{{ $names = without $names .name }}{{ end }}
  {{- range $index, $name := uniq $names }}{{ if $index }}, {{ end }}{{ quote $name }}{{ end }}
{{- end }}

{{/*
Refuses to remove pods and replace the others at the same time. Without volumes, each replaced pod is a lost member, so a
surplus member that fails to leave would cost the quorum for good. Takes (list $ VALUES ANNOTATIONS), where ANNOTATIONS
contains the checksum of the new pod template.
*/}}
{{- define "kvd.checkScaleDown" }}
  {{- $values := index . 1 }}
  {{- with lookup "apps/v1" "StatefulSet" (first .).Release.Namespace $values.fullname }}
    {{- /* The status includes the pods of an earlier scale-down that are stopping. */}}
    {{- $pods := max (dig "spec" "replicas" 0 .) (dig "status" "replicas" 0 .) }}
    {{- $checksum := dig "metadata" "annotations" "kvd/pods-checksum" "" . }}
    {{- if and (gt $pods (int64 $values.replicaCount)) (ne $checksum (get (last $) "kvd/pods-checksum")) }}
      {{- fail (printf (cat "without persistence, an upgrade cannot both lower replicaCount from %d to %d and change the pods:"
        "the cluster could lose its quorum and its data. Upgrade with replicaCount=%d first, wait for the rollout,"
        "and then lower only replicaCount. If a scale-down is in progress, wait until its pods are gone")
        $pods (int64 $values.replicaCount) $pods) }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* Prints the quota in MiB that applies unless it is automatic. Takes the effective values. */}}
{{- define "kvd.fixedQuota" }}
  {{- $disk := include "kvd.mebibytes" .persistence.size | int }}
  {{- if eq ((.storage).quota | default "auto") "auto" }}
    {{- div (sub $disk 256) 2 | min 8192 }}
  {{- else }}
    {{- $quota := include "kvd.mebibytes" .storage.quota | int }}
    {{- if and .persistence.enabled (gt (add (mul $quota 2) 192) $disk) }}
      {{- fail (printf "storage.quota=%s does not fit a volume of %s: persistence.size must be at least 2 * quota + 192Mi"
        .storage.quota .persistence.size) }}
    {{- end }}
    {{- $quota }}
  {{- end }}
{{- end }}

{{/* Prints the default size of the snapshot volume: 2.5 times the quota, and at least 10Gi. Takes (list VALUES RELEASE). */}}
{{- define "kvd.backupSize" }}
  {{- $values := first . }}
  {{- $quota := include "kvd.fixedQuota" $values | int }}
  {{- if eq (get (last .).annotations "kvd/auto-quota") "true" }}
    {{- $quota = max $quota (div (include "kvd.mebibytes" $values.persistence.size) 3) }}
  {{- end }}
  {{- max 10 (div (add (mul $quota 5) 2047) 2048) }}Gi
{{- end }}
