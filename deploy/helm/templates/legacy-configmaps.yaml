{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- /*
Pods of charts up to 0.2.0 mount ConfigMaps, which must exist until the last of those pods is replaced. An upgrade keeps
the ones that it finds. `helm template` cannot look them up, so it renders them under the names that 0.2.0 used.
*/}}
{{- if and $values.enabled (eq $name "etcd") }}
{{- $release := include "kvd.release" . | fromJson }}
{{- $maps := $release.configMaps }}
{{- if $release.isOffline }}
  {{- /* Those pods have certificates for both sides or for neither. */}}
  {{- $oldValues := set (deepCopy $values) "clientTls" $values.peerTls }}
  {{- $files := (.Files.Glob "files/{prestop,render}.sh").AsConfig | fromYaml }}
  {{- $_ := set $files "kvd.yaml" (include "kvd.config" (list . $oldValues $release)) }}
  {{- $_ := set $maps (ternary "etcd-config-gf9h7d84gh" "etcd-config-hk88mb7g2c" (eq $values.peerTls "off")) $files }}
  {{- if $values.backup }}
    {{- $_ := set $maps "etcd-backup-599cgh54d8" ((.Files.Glob "files/{backup,drill}.sh").AsConfig | fromYaml) }}
  {{- end }}
{{- end }}
{{- range $mapName, $data := omit $maps (include "kvd.backupScripts" $values) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $mapName }}
  {{- include "kvd.filesMetadata" (dict "values" $values) | nindent 2 }}
data: {{ toJson $data }}
{{- end }}
{{- end }}
