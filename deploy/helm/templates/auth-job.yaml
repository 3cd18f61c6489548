{{- $values := include "kvd.values" . | fromJson }}
{{- $name := print $values.fullname "-auth" }}
{{- /*
Applies the users, roles, quotas and limits. A hook would deadlock under --wait if a parent chart's pods need their login.
A Job cannot be changed, so its name contains a hash of its spec, which includes the file.
*/}}
{{- if and $values.enabled $values.authFile }}
{{- $spec := include "kvd.authJob" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ sha256sum $spec | trunc 10 }}
  {{- include "kvd.metadata" (dict "values" $values "labels" (dict "app" $name)) | nindent 2 }}
spec:
  {{- $spec }}
{{- end }}

{{- /* Prints the Job's spec. Takes the root context. */}}
{{- define "kvd.authJob" }}
{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- $passwords := list }}
{{- range $index, $user := $values.authFile.users }}
  {{- with $user.existingSecret }}
    {{- $item := dict "key" ($user.existingSecretPasswordKey | default "password") "path" (print "password-" $index) }}
    {{- $passwords = append $passwords (dict "secret" (dict "name" . "items" (list $item))) }}
    {{- $_ := set $user "passwordFile" $item.path }}
  {{- end }}
  {{- $_ := unset (unset $user "existingSecret") "existingSecretPasswordKey" }}
{{- end }}
{{- $files := dict "kvd/auth.yaml" (toPrettyJson $values.authFile) "kvd/apply-auth.sh" (.Files.Get "files/apply-auth.sh") }}
  # The script waits for the cluster without a limit, so these attempts are for a run that fails.
  backoffLimit: 6
  template:
    metadata:
      {{- include "kvd.podMetadata" (dict "values" $values "app" (print $name "-auth") "annotations" $files) | nindent 6 }}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- include "kvd.podSpec" (dict "values" $values) | nindent 6 }}
      containers:
        - name: apply
          {{- include "kvd.container" $values | nindent 10 }}
          command: [/bin/sh, /etc/kvd-auth/apply-auth.sh, /etc/kvd-auth/auth.yaml{{ if $values.auth.prune }}, --prune{{ end }}]
          env:
            {{- include "kvd.clientEnv" (list $values (print $name "-client")) | nindent 12 }}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            {{- if ne $values.clientTls "off" }}
            - {name: client-tls, mountPath: /etc/kvd-tls/client, readOnly: true}
            {{- end }}
            - {name: files, mountPath: /etc/kvd-auth, readOnly: true}
      volumes:
        {{- if ne $values.clientTls "off" }}
        - name: client-tls
          secret: {secretName: {{ $name }}-client-tls, defaultMode: 0440}
        {{- end }}
        - name: files
          projected:
            sources:
              - downwardAPI:
                  items:
                    {{- range list "auth.yaml" "apply-auth.sh" }}
                    - path: {{ . }}
                      fieldRef:
                        fieldPath: metadata.annotations['kvd/{{ . }}']
                    {{- end }}
              {{- with $passwords }}
              {{- toYaml . | nindent 14 }}
              {{- end }}
{{- end }}
