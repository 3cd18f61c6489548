{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- if $values.enabled }}
{{- $pods := include "kvd.pods" . }}
{{- $annotations := dict }}
{{- if not $values.persistence.enabled }}
  {{- $annotations = dict "kvd/pods-checksum" (fromYaml $pods | toJson | sha256sum) }}
  {{- include "kvd.checkScaleDown" (list . $values $annotations) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  {{- include "kvd.filesMetadata" (dict "values" $values "labels" (dict "app" $name) "annotations" $annotations) | nindent 2 }}
spec:
  serviceName: {{ quote $name }}
  replicas: {{ $values.replicaCount }}
  # No member is ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app: {{ quote $name }}
  template:
    {{- $pods }}
  {{- if $values.persistence.enabled }}
  volumeClaimTemplates:
    # Without apiVersion and kind, Argo CD reports a difference after a server-side apply.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "kvd.claim" (list $values $values.persistence.size) | nindent 8 }}
  {{- end }}
{{- end }}

{{- /* Prints the pod template. Takes the root context. */}}
{{- define "kvd.pods" }}
{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- $release := include "kvd.release" . | fromJson }}
{{- $follow := ternary dict $values.follow (empty $values.follow.endpoints) }}
{{- /*
A member's files are pod annotations. An upgrade would change or delete a ConfigMap while the StatefulSet still creates
pods of the previous revision. storage-size restarts the members, which measure their disks when they start.
*/}}
{{- $annotations := dict
  "kvd/kvd.yaml" (include "kvd.config" (list . $values $release))
  "kvd/prestop.sh" (.Files.Get "files/prestop.sh")
  "kvd/render.sh" (.Files.Get "files/render.sh")
  "storage-size" $values.persistence.size }}
{{- if ($values.metrics).enabled }}
  {{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "2381" }}
  {{- $annotations = merge $annotations $values.podAnnotations $scrape }}
{{- end }}
    metadata:
      {{- include "kvd.podMetadata" (dict "values" $values "app" $name "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: {{ quote $values.serviceAccount.name }}
      # Autopilot reads the number of replicas from the Kubernetes API.
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      {{- include "kvd.podSpec" (dict "values" $values "securityContext" (dict "fsGroupChangePolicy" "OnRootMismatch")) | nindent 6 }}
      {{- include "kvd.placement" $values | nindent 6 }}
      initContainers:
        - name: config
          {{- include "kvd.container" $values | nindent 10 }}
          command: [/bin/sh, /etc/kvd/render.sh]
          env:
            {{- if ne $values.clientTls "off" }}
            - name: SCHEME
              value: https
            {{- end }}
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          # This ConfigMap exists while restore-cluster.sh or recover-quorum.sh runs.
          envFrom:
            - configMapRef:
                name: {{ $name }}-restore
                optional: true
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {cpu: 100m, memory: 64Mi}
          volumeMounts:
            - {name: files, mountPath: /etc/kvd, readOnly: true}
            - {name: run, mountPath: /run/kvd}
      containers:
        - name: etcd
          {{- include "kvd.container" $values | nindent 10 }}
          command: [kvd, --config-file, /run/kvd/kvd.yaml]
          env:
            {{- include "kvd.clientEnv" (list $values "127.0.0.1") | nindent 12 }}
            {{- if $values.backupCaSecret }}
            - name: AWS_CA_BUNDLE
              value: /etc/kvd-backup-ca/ca.crt
            {{- end }}
            {{- with $values.extraEnvVars }}
            {{- tpl (toYaml .) $ | nindent 12 }}
            {{- end }}
          # The credentials of the continuous backup.
          envFrom:
            - secretRef:
                name: {{ $name }}-backup
                optional: true
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- if ne (toString ($values.startupProbe).enabled) "false" }}
          startupProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- /* Twenty minutes, for replaying a large log or waiting for the other members. */}}
            {{- $timing := dict "periodSeconds" 2 "timeoutSeconds" 3 "failureThreshold" 600 }}
            {{- include "kvd.probeTiming" (list $timing $values.startupProbe) | nindent 12 }}
          {{- end }}
          {{- if ne (toString ($values.readinessProbe).enabled) "false" }}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- $timing := dict "periodSeconds" 5 "timeoutSeconds" 3 "failureThreshold" 3 }}
            {{- include "kvd.probeTiming" (list $timing $values.readinessProbe) | nindent 12 }}
          {{- end }}
          {{- if ne (toString ($values.livenessProbe).enabled) "false" }}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            {{- $timing := dict "initialDelaySeconds" 30 "periodSeconds" 10 "timeoutSeconds" 3 "failureThreshold" 6 }}
            {{- include "kvd.probeTiming" (list $timing $values.livenessProbe) | nindent 12 }}
          {{- end }}
          lifecycle:
            preStop:
              exec:
                command: [/bin/sh, /etc/kvd/prestop.sh]
          resources:
            {{- include "kvd.resources" $values | nindent 12 }}
          volumeMounts:
            {{- if ne $values.clientTls "off" }}
            - {name: server-tls, mountPath: /etc/kvd-tls/server, readOnly: true}
            - {name: client-tls, mountPath: /etc/kvd-tls/client, readOnly: true}
            {{- end }}
            - {name: data, mountPath: /var/run/etcd}
            - {name: files, mountPath: /etc/kvd, readOnly: true}
            - {name: run, mountPath: /run/kvd, readOnly: true}
            {{- if ne $values.peerTls "off" }}
            - {name: peer-tls, mountPath: /etc/kvd-tls/peer, readOnly: true}
            {{- end }}
            {{- if $values.backupCaSecret }}
            - {name: backup-ca, mountPath: /etc/kvd-backup-ca, readOnly: true}
            {{- end }}
            {{- if $values.backupKeySecret }}
            - {name: backup-key, mountPath: /etc/kvd-backup-key, readOnly: true}
            {{- end }}
            {{- with $values.backupPath }}
            - {name: backup, mountPath: {{ quote . }}, readOnly: false}
            {{- end }}
            {{- if $follow.existingSecret }}
            - {name: follow-login, mountPath: /etc/kvd-follow/login, readOnly: true}
            {{- end }}
            {{- if $follow.tls }}
            - {name: follow-tls, mountPath: /etc/kvd-follow/tls, readOnly: true}
            {{- end }}
            {{- with $values.extraVolumeMounts }}
            {{- tpl (toYaml .) $ | nindent 12 }}
            {{- end }}
      volumes:
        {{- if ne $values.clientTls "off" }}
        - name: server-tls
          secret: {secretName: {{ $name }}-server-tls, defaultMode: 0440}
        - name: client-tls
          secret: {secretName: {{ $name }}-client-tls, defaultMode: 0440}
        {{- end }}
        - name: files
          downwardAPI:
            items:
              {{- range list "kvd.yaml" "prestop.sh" "render.sh" }}
              - path: {{ . }}
                fieldRef:
                  fieldPath: metadata.annotations['kvd/{{ . }}']
              {{- end }}
        - name: run
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- if ne $values.peerTls "off" }}
        - name: peer-tls
          secret: {secretName: {{ $name }}-peer-tls, defaultMode: 0440}
        {{- end }}
        {{- with $values.backupCaSecret }}
        - name: backup-ca
          secret:
            secretName: {{ quote . }}
        {{- end }}
        {{- with $values.backupKeySecret }}
        - name: backup-key
          secret:
            secretName: {{ quote . }}
        {{- end }}
        {{- if $values.backupPath }}
        - name: backup
          persistentVolumeClaim:
            claimName: {{ $name }}-backup
        {{- end }}
        {{- with $follow.existingSecret }}
        - name: follow-login
          secret:
            secretName: {{ quote . }}
            items:
              - key: {{ $follow.existingSecretPasswordKey | default "password" | quote }}
                path: password
        {{- end }}
        {{- with $follow.tls }}
        - name: follow-tls
          secret:
            secretName: {{ quote .existingSecret }}
        {{- end }}
        {{- if not $values.persistence.enabled }}
        {{- /* No sizeLimit: all members would reach it, and be evicted, at the same time. */}}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- tpl (toYaml .) $ | nindent 8 }}
        {{- end }}
{{- end }}
