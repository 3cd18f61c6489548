{{/* Puts the values that members and jobs share into `pod`, a pod template. */}}
{{- define "kvd.pod" }}
  {{- $values := .values }}
  {{- $spec := .pod.spec }}
  {{- if hasKey ($values.podLabels | default dict) "app" }}{{ fail "podLabels cannot set app, which selects the pods" }}{{ end }}
  {{- with $values.podLabels }}{{ $_ := merge $.pod.metadata.labels . }}{{ end }}
  {{- with $values.podAnnotations }}{{ $_ := set $.pod.metadata "annotations" (deepCopy .) }}{{ end }}
  {{- range $key, $value := pick $values "nodeSelector" "tolerations" "priorityClassName" }}
    {{- if $value }}{{ $_ := set $spec $key $value }}{{ end }}
  {{- end }}
  {{- $secrets := list }}
  {{- range concat (($values.global).imagePullSecrets | default list) ($values.imagePullSecrets | default list) }}
    {{- $secrets = append $secrets (ternary (dict "name" .) . (kindIs "string" .)) }}
  {{- end }}
  {{- with $secrets }}{{ $_ := set $spec "imagePullSecrets" (uniq .) }}{{ end }}
  {{- include "kvd.securityContext" (list $spec $values.podSecurityContext) }}
  {{- range concat ($spec.initContainers | default list) $spec.containers }}
    {{- $_ := set . "image" $values.image }}
    {{- include "kvd.securityContext" (list . $values.containerSecurityContext) }}
  {{- end }}
{{- end }}

{{/* Changes the security context of a pod or a container: (list OWNER VALUES). */}}
{{- define "kvd.securityContext" }}
  {{- $owner := first . }}
  {{- $given := last . | default dict }}
  {{- range $key, $value := omit $given "enabled" }}
    {{- $_ := set $owner.securityContext $key $value }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $owner.securityContext $key }}{{ end }}
  {{- end }}
  {{- if eq (toString $given.enabled) "false" }}{{ $_ := unset $owner "securityContext" }}{{ end }}
{{- end }}

{{/* Gives `pod` the password of root. With TLS, kvctl logs in by its certificate. */}}
{{- define "kvd.login" }}
  {{- $container := first .pod.spec.containers }}
  {{- with .password }}
    {{- $env := append $container.env (dict "name" "KVD_ROOT_PASSWORD" "valueFrom" (dict "secretKeyRef" .)) }}
    {{- if eq $.clientTls "off" }}{{ $env = append $env (dict "name" "KVCTL_USER" "value" "root:$(KVD_ROOT_PASSWORD)") }}{{ end }}
    {{- $_ := set $container "env" $env }}
  {{- end }}
{{- end }}

{{/* Adds a volume to a pod: (list SPEC PATH VOLUME). */}}
{{- define "kvd.mount" }}
  {{- $spec := first . }}
  {{- $container := first $spec.containers }}
  {{- $mount := dict "name" (last .).name "mountPath" (index . 1) "readOnly" (hasKey (last .) "secret") }}
  {{- $_ := set $container "volumeMounts" (append $container.volumeMounts $mount) }}
  {{- $_ := set $spec "volumes" (append $spec.volumes (last .)) }}
{{- end }}

{{/*
Sets the volumes of a member. Its files are annotations of the pod, and no ConfigMap: an upgrade would change or delete
that, while the StatefulSet still makes pods of the revision before.
*/}}
{{- define "kvd.volumes" }}
  {{- $values := .values }}
  {{- $spec := .pod.spec }}
  {{- $container := first $spec.containers }}
  {{- $items := list }}
  {{- range $file, $text := .files }}
    {{- $_ := mergeOverwrite $.pod.metadata (dict "annotations" (dict (printf "kvd/%s" $file) $text)) }}
    {{- $items = append $items (dict "path" $file "fieldRef" (dict "fieldPath" (printf "metadata.annotations['kvd/%s']" $file))) }}
  {{- end }}
  {{- /* Under the old name, an upgrade could merge both kinds of volume. */}}
  {{- range concat $spec.volumes $container.volumeMounts (first $spec.initContainers).volumeMounts }}
    {{- if eq .name "config" }}{{ $_ := set . "name" "files" }}{{ end }}
    {{- if .configMap }}{{ $_ := set (unset . "configMap") "downwardAPI" (dict "items" $items) }}{{ end }}
  {{- end }}
  {{- /* The manifests have TLS for both sides or for none. */}}
  {{- range $key, $owner := dict "volumes" $spec "volumeMounts" $container }}
    {{- range get $owner $key }}
      {{- if eq .name "peer-tls" }}{{ $_ := set $owner $key (without (get $owner $key) .) }}{{ end }}
    {{- end }}
  {{- end }}
  {{- if ne .peerTls "off" }}
    {{- $secret := dict "secretName" (printf "%s-peer-tls" .name) "defaultMode" 0440 }}
    {{- include "kvd.mount" (list $spec "/etc/kvd-tls/peer" (dict "name" "peer-tls" "secret" $secret)) }}
  {{- end }}
  {{- range $volume, $secret := dict "backup-key" $values.backupKeySecret "backup-ca" $values.backupCaSecret }}
    {{- if $secret }}
      {{- include "kvd.mount" (list $spec (printf "/etc/kvd-%s" $volume) (dict "name" $volume "secret" (dict "secretName" $secret))) }}
    {{- end }}
  {{- end }}
  {{- if $values.backupCaSecret }}
    {{- $_ := set $container "env" (append $container.env (dict "name" "AWS_CA_BUNDLE" "value" "/etc/kvd-backup-ca/ca.crt")) }}
  {{- end }}
  {{- $url := $values.backupTo | default $values.restoreFrom | default "" }}
  {{- if hasPrefix "file://" $url }}
    {{- $claim := dict "claimName" (printf "%s-backup" .name) }}
    {{- include "kvd.mount" (list $spec (trimPrefix "file://" $url) (dict "name" "backup" "persistentVolumeClaim" $claim)) }}
  {{- end }}
{{- end }}

{{/* Puts the values of a member into `pod`. */}}
{{- define "kvd.member" }}
  {{- include "kvd.pod" . }}
  {{- include "kvd.login" . }}
  {{- include "kvd.volumes" . }}
  {{- range $kind, $rules := .values.affinity }}{{ $_ := set $.pod.spec.affinity $kind $rules }}{{ end }}
  {{- with .values.topologySpreadConstraints }}{{ $_ := set $.pod.spec "topologySpreadConstraints" . }}{{ end }}
  {{- /* A member measures its disk when it starts. */}}
  {{- $_ := set .pod.metadata.annotations "storage-size" .values.storage.size }}
  {{- $resources := (first .pod.spec.containers).resources }}
  {{- $requests := .values.resources.requests | default dict }}
  {{- $limits := .values.resources.limits | default dict }}
  {{- range $name := concat (keys $requests) (keys $limits) | uniq }}
    {{- $_ := set $resources.requests $name (get $requests $name | default (get $limits $name)) }}
    {{- $_ := set $resources.limits $name (get $limits $name | default (get $requests $name)) }}
  {{- end }}
  {{- /* A CPU limit only serves to make the pod Guaranteed. Without that it would only throttle. */}}
  {{- if and (not $limits.cpu) (ne (toString $resources.requests.memory) (toString $resources.limits.memory)) }}
    {{- $_ := unset $resources.limits "cpu" }}
  {{- end }}
{{- end }}
