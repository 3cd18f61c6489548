{{/* Prints the members' config file: the chart's settings, overridden by `config`. Takes (list $ VALUES RELEASE). */}}
{{- define "kvd.config" }}
  {{- $settings := include "kvd.settings" . | fromYaml }}
  {{- with $settings.Error }}{{ fail . }}{{ end }}
  {{- mergeOverwrite $settings (index . 1).config | toYaml }}
{{ end }}

{{/*
The chart's settings. files/render.sh fills in the pod's @NAME@ and @NAMESPACE@, so that a copy of these objects in
another namespace has its own addresses and its own backup.
*/}}
{{- define "kvd.settings" }}
{{- $root := index . 0 }}
{{- $values := index . 1 }}
{{- $choices := (index . 2).annotations }}
{{- $name := $values.fullname }}
{{- $clientScheme := include "kvd.scheme" $values.clientTls }}
{{- $peerScheme := include "kvd.scheme" $values.peerTls }}
name: "@NAME@"
data-dir: /var/run/etcd/default.etcd
listen-peer-urls: {{ $peerScheme }}://0.0.0.0:2380
listen-client-urls: {{ $clientScheme }}://0.0.0.0:2379
listen-metrics-urls: http://0.0.0.0:2381
advertise-client-urls: {{ $clientScheme }}://@NAME@.{{ $name }}.@NAMESPACE@.svc:2379
initial-advertise-peer-urls: {{ $peerScheme }}://@NAME@.{{ $name }}:2380

initial-cluster-state: auto
initial-cluster-token: {{ $name }}-cluster-1
discovery-dns: {{ quote $name }}
autopilot-statefulset: {{ quote $name }}
autopilot-stabilization-time: 10s

auto-compaction-mode: periodic
auto-compaction-retention: 1h
{{- if eq (get $choices "kvd/auto-quota") "true" }}
quota-backend-bytes: auto
{{- else }}
quota-backend-bytes: {{ include "kvd.fixedQuota" $values | mul 1048576 }}
{{- end }}

{{- if ne $values.clientTls "off" }}
client-transport-security:
  {{- include "kvd.transportSecurity" (list $values "server") | nindent 2 }}
{{- end }}
{{- if ne $values.peerTls "off" }}
peer-transport-security:
  {{- include "kvd.transportSecurity" (list $values "peer") | nindent 2 }}
{{- end }}
{{- with $values.peerName }}
peer-cert-allowed-cn: {{ . }}
{{- end }}

{{- with $values.backupTo }}
backup-to: {{ quote . }}
backup-owner: {{ list "@NAMESPACE@" $root.Release.Name $name | join "_" | quote }}
{{- $autoRestore := include "kvd.text" $values.autoRestore | default (get $choices "kvd/auto-restore") }}
{{- if and (eq $autoRestore "true") (not $values.follow.endpoints) }}
restore-own-backup: true
{{- end }}
{{- end }}
{{- if $values.backupKeySecret }}
backup-key-file: /etc/kvd-backup-key/key
{{- end }}
{{- with $values.restoreFrom }}
restore-from: {{ quote . }}
{{- end }}
{{- with $values.restoreHistory }}
restore-history: {{ quote . }}
{{- end }}

{{- if $values.follow.endpoints }}
follow: {{ join "," $values.follow.endpoints | quote }}
{{- if $values.follow.existingSecret }}
follow-user: {{ $values.follow.user | default "root" | quote }}
follow-password-file: /etc/kvd-follow/login/password
{{- end }}
{{- with $values.follow.tls }}
{{- with dig "caFilename" "ca.crt" . }}
follow-cacert: /etc/kvd-follow/tls/{{ . }}
{{- end }}
{{- with dig "certFilename" "tls.crt" . }}
follow-cert: /etc/kvd-follow/tls/{{ . }}
follow-key: /etc/kvd-follow/tls/{{ $values.follow.tls.certKeyFilename | default "tls.key" }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Prints the TLS settings of one side, without those that `config` sets by their flag names: in the config file, this
map would override them. Takes (list VALUES SIDE), where SIDE is server or peer.
*/}}
{{- define "kvd.transportSecurity" }}
  {{- $config := (first .).config }}
  {{- $isPeer := eq (last .) "peer" }}
  {{- $folder := print "/etc/kvd-tls/" (last .) }}
  {{- $settings := dict
    "cert-file" (print $folder "/tls.crt")
    "key-file" (print $folder "/tls.key")
    "trusted-ca-file" (print $folder "/ca.crt")
    "client-cert-auth" true }}
  {{- /* As in etcd, a CA file alone makes the port require certificates. */}}
  {{- if not (or $isPeer (first .).clientCertAuth) }}{{ $settings = pick $settings "cert-file" "key-file" }}{{ end }}
  {{- /* The CA belongs to this cluster, and verifying names would cut peers off during a DNS outage. */}}
  {{- if $isPeer }}{{ $_ := set $settings "skip-client-san-verification" true }}{{ end }}
  {{- range keys $settings }}
    {{- if hasKey $config (ternary (print "peer-" .) . $isPeer) }}{{ $_ := unset $settings . }}{{ end }}
  {{- end }}
  {{- toYaml $settings }}
{{- end }}
