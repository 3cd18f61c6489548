{{- $values := include "kvd.values" . | fromJson }}
{{- $name := $values.fullname }}
{{- if $values.enabled }}
{{- $release := include "kvd.release" . | fromJson }}
# Gives each member its DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ quote $name }}
  {{- include "kvd.metadata" (dict "values" $values "labels" (dict "app" $name) "annotations" $release.annotations) | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector:
    app: {{ quote $name }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    # A mesh that treats this port as HTTP/2 answers the members' pings, and so hides dead connections.
    - {name: peer, port: 2380, targetPort: peer, appProtocol: tcp}
    - {name: metrics, port: 2381, targetPort: metrics}
---
{{- $privateLoadBalancer := dict
  "networking.gke.io/load-balancer-type" "Internal"
  "service.beta.kubernetes.io/aws-load-balancer-internal" "true"
  "service.beta.kubernetes.io/aws-load-balancer-scheme" "internal"
  "service.beta.kubernetes.io/azure-load-balancer-internal" "true"
  "service.beta.kubernetes.io/openstack-internal-load-balancer" "true" }}
{{- $annotations := merge dict (($values.service).annotations | default dict) $privateLoadBalancer }}
# Sends clients to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-client
  {{- include "kvd.metadata" (dict "values" $values "annotations" $annotations) | nindent 2 }}
spec:
  type: {{ ($values.service).type | default "ClusterIP" }}
  selector:
    app: {{ quote $name }}
  ports:
    # The port's name becomes an SRV record, which tells clients whether to use TLS.
    - name: {{ ternary "etcd-client" "etcd-client-ssl" (eq $values.clientTls "off") }}
      port: 2379
      targetPort: client
{{- end }}
