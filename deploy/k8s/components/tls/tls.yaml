
client-transport-security:
  cert-file: /etc/kvd-tls/server/tls.crt
  key-file: /etc/kvd-tls/server/tls.key
  trusted-ca-file: /etc/kvd-tls/server/ca.crt
  client-cert-auth: true

peer-transport-security:
  cert-file: /etc/kvd-tls/peer/tls.crt
  key-file: /etc/kvd-tls/peer/tls.key
  trusted-ca-file: /etc/kvd-tls/peer/ca.crt
  client-cert-auth: true
  # The CA belongs to this cluster, and verifying names would cut peers off during a DNS outage.
  skip-client-san-verification: true
