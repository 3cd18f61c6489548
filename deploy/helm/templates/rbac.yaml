{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- $account := $values.serviceAccount }}
{{- if $values.enabled }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $account.name }}
  {{- include "kvd.metadata" (dict "values" $values "labels" $account.labels "annotations" $account.annotations) | nindent 2 }}
automountServiceAccountToken: {{ $account.automountServiceAccountToken | default false }}
---
{{- end }}
# Lets autopilot read the number of replicas.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ quote $name }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ quote $name }}
subjects:
  - kind: ServiceAccount
    name: {{ quote $account.name }}
    namespace: {{ quote $values.namespace }}
{{- end }}
