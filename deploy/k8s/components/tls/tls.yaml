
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
  # The CA is this cluster's own. Otherwise the names of a peer's certificate would be looked
  # up at each of its connections, and peers cut off while names cannot be.
  skip-client-san-verification: true
