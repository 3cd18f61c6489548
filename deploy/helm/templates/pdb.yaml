{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- if and $values.enabled $values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values) | nindent 2 }}
spec:
  {{- with include "kvd.text" $values.pdb.minAvailable }}
  minAvailable: {{ . }}
  {{- else }}
  maxUnavailable: {{ include "kvd.text" $values.pdb.maxUnavailable | default 1 }}
  {{- end }}
  selector:
    matchLabels:
      app: {{ quote $name }}
{{- end }}
