{{- /* Refuses values that the chart cannot honour, and names their replacements. Renders no object. */}}
{{- $values := include "kvd.values" . | fromJson }}
{{- $errors := list }}

{{- range $path, $rule := .Files.Get "files/unsupported.yaml" | fromYaml }}
  {{- $value := $.Values.AsMap }}
  {{- range splitList "." $path }}
    {{- $value = get (ternary $value dict (kindIs "map" $value)) . }}
  {{- end }}
  {{- $isDisabled := and (kindIs "map" $value) (eq (toString $value.enabled) "false") }}
  {{- $isRequest := or (and $value (not $isDisabled)) (and (kindIs "bool" $value) (kindIs "bool" $rule.accepted)) }}
  {{- if and $isRequest (ne (toString $value) (toString $rule.accepted)) }}
    {{- $errors = append $errors (printf "this value of %s is not supported: %s" $path $rule.advice) }}
  {{- end }}
{{- end }}

{{- if not (hasKey $values.networkPolicy "enabled") }}
  {{- $errors = append $errors "networkPolicy needs networkPolicy.enabled: unlike in Bitnami's chart, the policies are off by default" }}
{{- end }}

{{- if and $values.isPeerPortExposed (not (kindIs "bool" $values.networkPolicy.enabled)) }}
  {{- $bypass := ternary "any pod" "any certificate from the peers' CA" (eq $values.peerTls "off") }}
  {{- $tlsChoice := "set config.peer-cert-allowed-cn to the common name of your peer certificate (etcd-peer with make-certs.sh)" }}
  {{- if eq $values.peerTls "off" }}
    {{- $tlsChoice = print "in a new release only, set peerTls=cert-manager, or peerTls=secrets and " (trimPrefix "set " $tlsChoice) }}
  {{- end }}
  {{- $errors = append $errors (join "\n" (list
    (printf "clients must authenticate, but %s could read and write all data through the peer port, 2380. Choose one:" $bypass)
    (print "- peer TLS with an allowed name: " $tlsChoice)
    "- networkPolicy.enabled=true, if your network plugin enforces policies. Policies add up, and the chart's admit every client to port 2379"
    "- networkPolicy.enabled=false, if your own policy closes that port, or if you accept the risk")) }}
{{- end }}

{{- $replacements := dict
  "auto-compaction-mode" "autoCompactionMode"
  "auto-compaction-retention" "autoCompactionRetention"
  "quota-backend-bytes" "storage.quota or config.quota-backend-bytes" }}
{{- range $values.extraEnvVars }}
  {{- $flag := regexReplaceAll "^(ETCD|KVD)_" .name "" | lower | replace "_" "-" }}
  {{- if regexMatch "^(ETCD|KVD)_ROOT_PASSWORD" .name }}
    {{- $errors = append $errors (printf "extraEnvVars cannot set %s: use auth.rbac.rootPassword or auth.rbac.existingSecret" .name) }}
  {{- else if regexMatch "^(ETCD|KVD)_" .name }}
    {{- $errors = append $errors (printf "extraEnvVars cannot set %s, because the config file overrides it: use %s"
      .name (get $replacements $flag | default (print "config." $flag))) }}
  {{- end }}
{{- end }}

{{- if and (kindIs "map" .Values.image) (regexMatch "(^|/)(bitnami[a-z]*|milvusdb|coreos)/etcd[:@]" $values.image) }}
  {{- $errors = append $errors (printf "%s is an etcd image: set image.registry, image.repository and image.tag to kvd's image" $values.image) }}
{{- end }}

{{- if and (not $values.persistence.enabled) (lt (int $values.replicaCount) 3) }}
  {{- $errors = append $errors "persistence.enabled=false needs a replicaCount of at least 3: a single member would lose all data with its pod" }}
{{- end }}
{{- if and (not $values.persistence.enabled) (eq (toString ($values.readinessProbe).enabled) "false") }}
  {{- $errors = append $errors "persistence.enabled=false needs readinessProbe.enabled=true: a rollout must wait until each new pod has the data" }}
{{- end }}
{{- if and $values.persistence.enabled (lt (include "kvd.mebibytes" $values.persistence.size | int) 476) }}
  {{- $errors = append $errors (printf "persistence.size=%s leaves too little space for the store and the write-ahead log: use at least 500M" $values.persistence.size) }}
{{- end }}

{{- $retention := include "kvd.text" (get $values.config "auto-compaction-retention") }}
{{- if and (eq (toString $values.autoCompactionMode) "revision") (not (regexMatch "^[0-9]+$" $retention)) }}
  {{- $errors = append $errors "autoCompactionMode=revision needs a number of revisions in autoCompactionRetention, such as 1000" }}
{{- end }}

{{- $auth := $values.auth | default dict }}
{{- if and $values.rootPassword (not (kindIs "string" $auth.rbac.rootPassword)) (not (regexMatch "^-?[0-9]{1,15}$" $values.rootPassword)) }}
  {{- $errors = append $errors "auth.rbac.rootPassword is a long number, which would be rounded: quote it, or use --set-string" }}
{{- end }}
{{- if not $values.rootSecret }}
  {{- if or ($auth.rbac).create ($auth.rbac).enabled }}
    {{- $errors = append $errors "auth.rbac.create needs auth.rbac.existingSecret or auth.rbac.rootPassword: the chart does not generate a password" }}
  {{- else if eq (toString ($auth.rbac).allowNoneAuthentication) "false" }}
    {{- $errors = append $errors "auth.rbac.allowNoneAuthentication=false needs authentication: set auth.rbac.create and auth.rbac.rootPassword" }}
  {{- end }}
{{- end }}
{{- if and (not $values.clientCertAuth) (eq $values.clientTls "off") }}
  {{- $errors = append $errors "clientCertAuth=false means TLS without client certificates: also set tls or clientTls" }}
{{- else if not (or $values.clientCertAuth $values.rootSecret) }}
  {{- $errors = append $errors "clientCertAuth=false needs authentication: set auth.rbac.existingSecret or auth.rbac.rootPassword" }}
{{- end }}
{{- range $kind, $entries := pick $auth "users" "roles" "quotas" "limits" }}
  {{- if and $auth.prune (kindIs "invalid" $entries) }}
    {{- $errors = append $errors (printf "auth.%s has no value, so auth.prune would ignore it: write `%s: []` to delete all %s, or remove the key to keep them. If --reuse-values brings the key back, run `helm get values RELEASE -o yaml >v.yaml`, remove it from that file, and upgrade with `-f v.yaml` instead of --reuse-values" $kind $kind $kind) }}
  {{- end }}
{{- end }}
{{- if and $values.enabled (not (kindIs "bool" $auth.prune)) }}
  {{- with include "kvd.droppedUsers" $values }}
    {{- $errors = append $errors (printf (cat "auth.users no longer lists %s, who would keep access. Set auth.prune=true to delete"
      "whatever the lists omit, including users and roles that were made by hand (without any user, also write `users: []`)."
      "Or set auth.prune=false to keep them all, and delete single users with kvctl user delete") .) }}
  {{- end }}
{{- end }}
{{- with $values.authFile }}
  {{- if $values.follow.endpoints }}
    {{- $errors = append $errors "auth.users, auth.roles, auth.quotas and auth.limits cannot be combined with follow, because the source cluster owns the users: add them after the migration" }}
  {{- end }}
  {{- if not $values.rootSecret }}
    {{- $errors = append $errors "auth.users, auth.roles, auth.quotas and auth.limits need authentication: set auth.rbac.existingSecret or auth.rbac.rootPassword" }}
  {{- end }}
  {{- $roles := list "root" }}
  {{- range .roles }}
    {{- if has .name $roles }}
      {{- $errors = append $errors (printf "auth.roles: the role %q is built in or listed twice: remove the entry" .name) }}
    {{- end }}
    {{- $roles = append $roles .name }}
  {{- end }}
  {{- $users := list }}
  {{- range $user := .users }}
    {{- if has .name $users }}
      {{- $errors = append $errors (printf "auth.users: %q is listed twice: combine the entries" .name) }}
    {{- end }}
    {{- $users = append $users .name }}
    {{- if eq .name "root" }}
      {{- $errors = append $errors "auth.users cannot change root: auth.rbac sets its password" }}
    {{- else if eq (empty .existingSecret) (empty .noPassword) }}
      {{- $errors = append $errors (printf "auth.users: %q needs either existingSecret or noPassword" .name) }}
    {{- else if and .noPassword (not $values.clientMtls) }}
      {{- $errors = append $errors (printf "auth.users: %q could not log in, because noPassword needs mTLS: use existingSecret" .name) }}
    {{- end }}
    {{- range .roles }}
      {{- if not (has . $roles) }}
        {{- $errors = append $errors (printf "auth.users: %q has the undefined role %q: add it to auth.roles" $user.name .) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range .limits }}
    {{- if eq (toString .user) "root" }}
      {{- $errors = append $errors "auth.limits cannot limit root, because the chart's hooks and jobs log in as root" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and $auth.token (ne (toString $auth.token.enabled) "false") (ne (toString $auth.token.type) "simple") }}
  {{- $errors = append $errors "auth.token supports only the type simple: for JWT, use config.auth-token and mount the keys with extraVolumes" }}
{{- end }}
{{- if and ($auth.tls).enabled (eq $values.clientTls "off") }}
  {{- $errors = append $errors "auth.tls.enabled configures only the parent chart's client: also set clientTls" }}
{{- end }}

{{- if and (include "kvd.text" $values.pdb.minAvailable) (include "kvd.text" $values.pdb.maxUnavailable) }}
  {{- $errors = append $errors "pdb.minAvailable and pdb.maxUnavailable are mutually exclusive: set one of them to \"\"" }}
{{- end }}
{{- if hasKey $values.podLabels "app" }}
  {{- $errors = append $errors "podLabels cannot set app, which selects the pods" }}
{{- end }}

{{- with $values.follow }}
  {{- if not (hasKey . "endpoints") }}
    {{- $errors = append $errors "follow needs follow.endpoints, the client URLs of the source's members" }}
  {{- else if and .endpoints .user (not .existingSecret) }}
    {{- $errors = append $errors "follow.user needs follow.existingSecret, a Secret with that user's password" }}
  {{- else if and .endpoints .tls (dig "tls" "certFilename" "tls.crt" .) (not $values.clientMtls) }}
    {{- $errors = append $errors "follow.tls has a client certificate, so kvd must require certificates too: set clientTls and leave clientCertAuth on, or set follow.tls.certFilename=\"\" if the source requires none" }}
  {{- else if and .endpoints $values.restoreFrom }}
    {{- $errors = append $errors "follow and restoreFrom both provide the data of a new cluster: remove one of them" }}
  {{- end }}
{{- end }}

{{- if and $values.enabled $errors }}
  {{- fail (join "\n" $errors) }}
{{- end }}
