{{/*
Fills the dictionary that all templates share, from the values and from the running release. Its entry `root` is
Helm's own. After --reuse-values, values that an earlier chart did not have are missing.
*/}}
{{- define "kvd.resolve" }}
  {{- $values := .root.Values | toJson | fromJson }}
  {{- $_ := set . "values" $values }}
  {{- $_ := set . "name" ($values.fullnameOverride | default "etcd") }}
  {{- $_ := set . "namespace" .root.Release.Namespace }}
  {{- $_ := set . "clientTls" ($values.clientTls | default $values.tls) }}
  {{- $_ := set . "peerTls" ($values.peerTls | default $values.tls) }}
  {{- $rbac := ($values.auth).rbac | default dict }}
  {{- if and $rbac.create (not $rbac.existingSecret) }}
    {{- fail "auth.rbac.create needs auth.rbac.existingSecret, a Secret with the password of root" }}
  {{- else if and $rbac.existingSecret (ne (toString $rbac.create) "false") }}
    {{- $_ := set . "password" (dict "name" $rbac.existingSecret "key" ($rbac.existingSecretPasswordKey | default "password")) }}
  {{- end }}
  {{- include "kvd.recall" . }}
  {{- include "kvd.quota" . }}
{{- end }}

{{/*
Sets `kept`, the choices that outlive an upgrade, which are annotations of the headless Service. Charts up to 0.2.0
had them in a ConfigMap. Sets `oldMaps` to the ConfigMaps of those charts. `helm template` sees neither.
*/}}
{{- define "kvd.recall" }}
  {{- $release := .root.Release }}
  {{- $peerTls := ne .peerTls "off" | toString }}
  {{- $maps := lookup "v1" "ConfigMap" .namespace "" }}
  {{- $_ := set . "isOffline" (not $maps) }}
  {{- /* A subchart is also installed by an upgrade of its parent. */}}
  {{- $mayExist := or .isOffline (lookup "v1" "Service" .namespace .name) (lookup "apps/v1" "StatefulSet" .namespace .name) }}
  {{- $isNew := or $release.IsInstall (not $mayExist) | toString }}
  {{- $kept := dict "kvd/chart" .root.Chart.Name "kvd/peer-tls" $peerTls "kvd/auto-quota" $isNew "kvd/auto-restore" $isNew }}
  {{- $_ := set . "oldMaps" list }}
  {{- range $map := $maps.items }}
    {{- $isOwn := and (eq $.name "etcd") (eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $release.Name) }}
    {{- if and $isOwn (regexMatch "^etcd-(config|backup)-[a-z0-9]{10}$" .metadata.name) }}
      {{- $_ := set $ "oldMaps" (append $.oldMaps .) }}
      {{- with get .data "kvd.yaml" }}
        {{- $_ := set $kept "kvd/auto-quota" (contains "quota-backend-bytes: auto" . | toString) }}
        {{- $_ := set $kept "kvd/peer-tls" (hasKey $map.data "tls.yaml" | toString) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range (lookup "v1" "Service" .namespace "").items }}
    {{- $notes := .metadata.annotations | default dict }}
    {{- $chart := get $notes "kvd/chart" | default (dig "labels" "app.kubernetes.io/name" "" .metadata) }}
    {{- if and .spec.publishNotReadyAddresses (eq $chart $.root.Chart.Name) (eq (get $notes "meta.helm.sh/release-name") $release.Name) }}
      {{- if ne .metadata.name $.name }}
        {{- fail (printf "fullnameOverride must stay %q: another name would start a cluster with empty volumes" .metadata.name) }}
      {{- end }}
      {{- $_ := mergeOverwrite $kept (pick $notes "kvd/peer-tls" "kvd/auto-quota" "kvd/auto-restore") }}
    {{- end }}
  {{- end }}
  {{- if ne (get $kept "kvd/peer-tls") $peerTls }}
    {{- fail (cat "peer TLS cannot be turned on or off in a running release: the members have stored their peer URLs,"
      "so they would lose their quorum. Leave tls and peerTls as they were, and set clientTls for clients."
      "For peer TLS, restore a backup into a new release with another namespace or fullnameOverride") }}
  {{- end }}
  {{- $_ := set . "kept" $kept }}
{{- end }}

{{/* Sets `quota`, the flag, and `backupSize`. An older release keeps its number, because auto would be lower. */}}
{{- define "kvd.quota" }}
  {{- $storage := .values.storage }}
  {{- /* In Mi. */}}
  {{- $disk := trimSuffix "Gi" $storage.size | int | mul 1024 }}
  {{- $quota := div (sub $disk 256) 2 | min 8192 }}
  {{- $isAuto := eq (get .kept "kvd/auto-quota") "true" }}
  {{- with $storage.quota }}
    {{- $isAuto = eq . "auto" }}
    {{- if not $isAuto }}
      {{- $quota = ternary (trimSuffix "Gi" . | int | mul 1024) (trimSuffix "Mi" . | int) (hasSuffix "Gi" .) }}
      {{- if gt (add (mul $quota 2) 192) $disk }}
        {{- fail (printf "storage.quota=%s does not fit storage.size=%s: twice the quota and 192Mi must" . $storage.size) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $_ := set .kept "kvd/auto-quota" (toString $isAuto) }}
  {{- $_ := set . "quota" (ternary "auto" (mul $quota 1048576) $isAuto) }}
  {{- if $isAuto }}{{ $quota = max $quota (div $disk 3) }}{{ end }}
  {{- /* Two and a half times the quota, rounded up. */}}
  {{- $_ := set . "backupSize" (.values.backupSize | default (printf "%dGi" (max 10 (div (add (mul $quota 5) 2047) 2048)))) }}
{{- end }}

{{/* Prints the members' config file. */}}
{{- define "kvd.config" }}
  {{- $values := .values }}
  {{- $config := .root.Files.Get "config/kvd.yaml" | fromYaml }}
  {{- $tls := .root.Files.Get "config/tls.yaml" | fromYaml }}
  {{- range $key := list "advertise-client-urls" "initial-advertise-peer-urls" "initial-cluster-token" "discovery-dns" "autopilot-statefulset" }}
    {{- $_ := set $config $key (get $config $key | replace "etcd" $.name | replace "@NAMESPACE@" $.namespace) }}
  {{- end }}
  {{- range $side, $way := dict "client" .clientTls "peer" .peerTls }}
    {{- range $key, $url := $config }}
      {{- if hasSuffix (printf "%s-urls" $side) $key }}
        {{- $_ := set $config $key (replace "@SCHEME@" (ternary "http" "https" (eq $way "off")) $url) }}
      {{- end }}
    {{- end }}
    {{- $map := printf "%s-transport-security" $side }}
    {{- /* In the file, a key of this map would win over the flag's name in `config`. */}}
    {{- range keys (get $tls $map) }}
      {{- if hasKey ($values.config | default dict) (ternary (print "peer-" .) . (eq $side "peer")) }}
        {{- $_ := unset (get $tls $map) . }}
      {{- end }}
    {{- end }}
    {{- if ne $way "off" }}{{ $_ := merge $config (pick $tls $map) }}{{ end }}
  {{- end }}
  {{- $_ := set $config "quota-backend-bytes" .quota }}
  {{- with $values.backupTo }}
    {{- $_ := set $config "backup-to" . }}
    {{- $_ := set $config "backup-owner" (list $.namespace $.root.Release.Name $.name | join "_") }}
    {{- if ternary $values.autoRestore (eq (get $.kept "kvd/auto-restore") "true") (kindIs "bool" $values.autoRestore) }}
      {{- $_ := set $config "restore-own-backup" true }}
    {{- end }}
  {{- end }}
  {{- if $values.backupKeySecret }}{{ $_ := set $config "backup-key-file" "/etc/kvd-backup-key/key" }}{{ end }}
  {{- with $values.restoreFrom }}{{ $_ := set $config "restore-from" . }}{{ end }}
  {{- with $values.restoreHistory }}{{ $_ := set $config "restore-history" . }}{{ end }}
  {{- mergeOverwrite $config ($values.config | default dict) | toYaml }}
{{ end }}
