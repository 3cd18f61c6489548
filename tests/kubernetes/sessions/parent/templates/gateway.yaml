# Becomes ready once it has logged in and written a key.
apiVersion: v1
kind: Pod
metadata:
  name: gateway
spec:
  initContainers:
    - name: write
      image: kvd:local
      command: [sh, -c, "until kvctl put {{ .Values.etcd.prefix }}/started yes; do sleep 2; done"]
      env:
        - name: KVCTL_ENDPOINTS
          value: http://{{ .Values.etcd.fullnameOverride }}:{{ .Values.etcd.service.port }}
        - name: KVCTL_USER
          value: root
        - name: KVCTL_PASSWORD
          valueFrom:
            secretKeyRef:
              name: {{ include "common.names.fullname" .Subcharts.etcd }}
              key: etcd-root-password
  containers:
    - name: gateway
      image: kvd:local
