apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: etcd-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: etcd-ca
spec:
  isCA: true
  commonName: kvd-ca
  secretName: etcd-ca-tls
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    size: 256
  issuerRef:
    name: etcd-self-signed
    kind: Issuer
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: etcd-ca
spec:
  ca:
    secretName: etcd-ca-tls
---
# The members' face to clients. kvd takes a wildcard only with two labels after it, so the short names
# that members have for one another stand here one by one, for seven members. In another namespace than kvd, change the names that hold it.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: etcd-server
spec:
  commonName: etcd-server
  secretName: etcd-server-tls
  duration: 2160h
  renewBefore: 720h
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - etcd-0.etcd
    - etcd-1.etcd
    - etcd-2.etcd
    - etcd-3.etcd
    - etcd-4.etcd
    - etcd-5.etcd
    - etcd-6.etcd
    - "*.etcd.kvd.svc"
    - "*.etcd.kvd.svc.cluster.local"
    - etcd
    - etcd.kvd.svc
    - etcd-client
    - etcd-client.kvd
    - etcd-client.kvd.svc
    - etcd-client.kvd.svc.cluster.local
    - localhost
  ipAddresses: [127.0.0.1]
  issuerRef:
    name: etcd-ca
    kind: Issuer
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: etcd-peer
spec:
  commonName: etcd-peer
  secretName: etcd-peer-tls
  duration: 2160h
  renewBefore: 720h
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - etcd-0.etcd
    - etcd-1.etcd
    - etcd-2.etcd
    - etcd-3.etcd
    - etcd-4.etcd
    - etcd-5.etcd
    - etcd-6.etcd
    - "*.etcd.kvd.svc"
    - "*.etcd.kvd.svc.cluster.local"
    - etcd
  issuerRef:
    name: etcd-ca
    kind: Issuer
---
# For kvctl in the pods, and for clients: with users switched on, it is the user root.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: etcd-client
spec:
  commonName: root
  secretName: etcd-client-tls
  duration: 2160h
  renewBefore: 720h
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: [digital signature, client auth]
  issuerRef:
    name: etcd-ca
    kind: Issuer
