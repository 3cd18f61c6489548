{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- if and $values.enabled $values.rootPassword }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
type: Opaque
data:
  {{ $values.rootSecret.key }}: {{ b64enc $values.rootPassword | quote }}
{{- end }}
