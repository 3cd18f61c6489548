# Writes through the Service from another namespace, and notes the result of each put.
apiVersion: v1
kind: Pod
metadata:
  name: writer
spec:
  containers:
    - name: writer
      image: kvd:local
      command:
        - sh
        - -c
        - |
          touch /tmp/failed
          while sleep 0.1; do
            key=app/$((n += 1))
            if error=$(kvctl put $key x 2>&1); then echo $key >>/tmp/acknowledged; else echo $key $error >>/tmp/failed; fi
          done
      env:
        - {name: KVCTL_ENDPOINTS, value: "https://etcd-client.kvd.svc:2379"}
        - {name: KVCTL_CACERT, value: /certs/ca.crt}
        - {name: KVCTL_CERT, value: /certs/app.crt}
        - {name: KVCTL_KEY, value: /certs/app.key}
      volumeMounts:
        - {name: certs, mountPath: /certs}
  volumes:
    - {name: certs, secret: {secretName: certs}}
