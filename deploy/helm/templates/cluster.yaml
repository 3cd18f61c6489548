{{- /* The manifests of deploy/k8s, as deploy/helm/build has rendered them, with the values put in. */ -}}
{{- /* After --reuse-values, values that an earlier chart did not have are missing. */ -}}
{{- $values := .Values }}
{{- /* In Mi. */ -}}
{{- $disk := trimSuffix "Gi" $values.storage.size | int | mul 1024 }}
{{- $quota := div (sub $disk 256) 2 | min 8192 }}
{{- /* A new release has the quota auto, and keeps it. Older ones keep their number. */ -}}
{{- $isAuto := .Release.IsInstall }}
{{- range (lookup "v1" "ConfigMap" .Release.Namespace "").items }}
{{- if hasPrefix "etcd-config" .metadata.name }}
{{- $isAuto = contains "quota-backend-bytes: auto" (get (.data | default dict) "kvd.yaml") }}
{{- end }}
{{- end }}
{{- with $values.storage.quota }}
{{- $isAuto = eq . "auto" }}
{{- if not $isAuto }}
{{- $quota = ternary (trimSuffix "Gi" . | int | mul 1024) (trimSuffix "Mi" . | int) (hasSuffix "Gi" .) }}
{{- if gt (add (mul $quota 2) 192) $disk }}
{{- fail (printf "storage.quota=%s does not fit storage.size=%s: twice the quota and 192Mi must" . $values.storage.size) }}
{{- end }}
{{- end }}
{{- end }}
{{- $quotaFlag := ternary "auto" (mul $quota 1048576 | toString) $isAuto }}
{{- if $isAuto }}{{ $quota = max $quota (div $disk 3) }}{{ end }}
{{- /* Two and a half times the quota, rounded up. */ -}}
{{- $backup := $values.backupSize | default (printf "%dGi" (max 10 (div (add (mul $quota 5) 2047) 2048))) }}
{{- $backupFlags := dict }}
{{- with $values.backupTo }}{{ $_ := set $backupFlags "backup-to" . }}{{ end }}
{{- if $values.backupKeySecret }}{{ $_ := set $backupFlags "backup-key-file" "/etc/kvd-backup-key/key" }}{{ end }}
{{- with $values.restoreFrom }}{{ $_ := set $backupFlags "restore-from" . }}{{ end }}
{{- with $values.restoreHistory }}{{ $_ := set $backupFlags "restore-history" . }}{{ end }}
{{- $files := list "plain" }}
{{- if $values.backup }}{{ $files = append $files "backup" }}{{ end }}
{{- if $values.monitoring }}{{ $files = append $files "monitoring" }}{{ end }}
{{- if $values.networkPolicy }}{{ $files = append $files "networkpolicy" }}{{ end }}
{{- range $file := $files }}
{{- $text := $.Files.Get (printf "files/%s-%s.yaml" $values.tls $file) | replace "RELEASE-NAMESPACE" $.Release.Namespace }}
{{- range splitList "\n---\n" $text }}
{{- $object := fromYaml . }}
{{- $name := $object.metadata.name }}
{{- if eq $object.kind "StatefulSet" }}
{{- $_ := set $object.spec "replicas" (int $values.replicas) }}
{{- /* The pods are replaced when the config file changes. */ -}}
{{- $_ := set $object.spec.template.metadata "annotations" (dict "quota-backend-bytes" $quotaFlag) }}
{{- /* A member measures its disk when it starts. */ -}}
{{- if $isAuto }}{{ $_ := set $object.spec.template.metadata.annotations "storage-size" $values.storage.size }}{{ end }}
{{- $_ := merge $object.spec.template.metadata.annotations $backupFlags }}
{{- $container := first $object.spec.template.spec.containers }}
{{- range $volume, $secret := dict "backup-key" $values.backupKeySecret "backup-ca" $values.backupCaSecret }}
{{- if $secret }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" $volume "mountPath" (printf "/etc/kvd-%s" $volume) "readOnly" true)) }}
{{- $_ := set $object.spec.template.spec "volumes" (append $object.spec.template.spec.volumes (dict "name" $volume "secret" (dict "secretName" $secret))) }}
{{- end }}
{{- end }}
{{- if $values.backupCaSecret }}
{{- $_ := set $container "env" (append $container.env (dict "name" "AWS_CA_BUNDLE" "value" "/etc/kvd-backup-ca/ca.crt")) }}
{{- end }}
{{- with $values.backupTo | default $values.restoreFrom }}
{{- if hasPrefix "file://" . }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" "backup" "mountPath" (trimPrefix "file://" .))) }}
{{- $claim := dict "name" "backup" "persistentVolumeClaim" (dict "claimName" "etcd-backup") }}
{{- $_ := set $object.spec.template.spec "volumes" (append $object.spec.template.spec.volumes $claim) }}
{{- end }}
{{- end }}
{{- $resources := (first $object.spec.template.spec.containers).resources }}
{{- $requests := $values.resources.requests | default dict }}
{{- $limits := $values.resources.limits | default dict }}
{{- range $name := concat (keys $requests) (keys $limits) | uniq }}
{{- $_ := set $resources.requests $name (get $requests $name | default (get $limits $name)) }}
{{- $_ := set $resources.limits $name (get $limits $name | default (get $requests $name)) }}
{{- end }}
{{- /* A CPU limit only serves to make the pod Guaranteed. Without that it would only throttle. */ -}}
{{- if and (not $limits.cpu) (ne (toString $resources.requests.memory) (toString $resources.limits.memory)) }}
{{- $_ := unset $resources.limits "cpu" }}
{{- end }}
{{- range $object.spec.volumeClaimTemplates }}
{{- $_ := set .spec.resources.requests "storage" $values.storage.size }}
{{- if $values.storage.class }}{{ $_ := set .spec "storageClassName" $values.storage.class }}{{ end }}
{{- end }}
{{- else if and (eq $object.kind "ServiceAccount") (eq $name "etcd") }}
{{- with $values.serviceAccountAnnotations }}{{ $_ := set $object.metadata "annotations" . }}{{ end }}
{{- else if and (eq $object.kind "NetworkPolicy") (eq $name "etcd-egress") }}
{{- $port := $values.backupPort | default 443 | int }}
{{- if ne $port 443 }}{{ $_ := set $object.spec "egress" (append $object.spec.egress (dict "ports" (list (dict "port" $port)))) }}{{ end }}
{{- else if eq $object.kind "PersistentVolumeClaim" }}
{{- $_ := set $object.spec.resources.requests "storage" $backup }}
{{- if $values.storage.class }}{{ $_ := set $object.spec "storageClassName" $values.storage.class }}{{ end }}
{{- else if and (eq $object.kind "Service") (eq $name "etcd-client") }}
{{- $_ := set $object.spec "type" $values.service.type }}
{{- $_ := set $object.metadata "annotations" (merge (dict) ($values.service.annotations | default dict) $object.metadata.annotations) }}
{{- else if and (eq $object.kind "ConfigMap") (hasPrefix "etcd-config" $name) }}
{{- $text := get $object.data "kvd.yaml" }}
{{- $_ := set $object.data "kvd.yaml" (regexReplaceAll "quota-backend-bytes: [0-9]+" $text (printf "quota-backend-bytes: %s" $quotaFlag)) }}
{{- with $backupFlags }}{{ $_ := set $object.data "backup.yaml" (printf "%s\n" (toYaml .)) }}{{ end }}
{{- end }}
---
{{ toYaml $object | replace "KVD-IMAGE" $values.image }}
{{- end }}
{{- end }}
