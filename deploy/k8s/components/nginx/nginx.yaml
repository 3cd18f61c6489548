apiVersion: v1
kind: Service
metadata:
  name: kvd-front
spec:
  type: LoadBalancer
  selector:
    app: kvd-front
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvd-front
  labels:
    app: kvd-front
spec:
  replicas: 2
  selector:
    matchLabels:
      app: kvd-front
  template:
    metadata:
      labels:
        app: kvd-front
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 101
        runAsGroup: 101
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: nginx
          image: docker.io/nginxinc/nginx-unprivileged:1.29-alpine
          command:
            - /bin/sh
            - -c
            - |
              if [ -e /proc/net/if_inet6 ]; then echo 'listen [::]:8080;' >/tmp/listen-ipv6.conf; fi
              exec nginx -c /etc/kvd/nginx.conf -g 'daemon off;'
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /health
              port: http
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet:
              path: /front/healthz
              port: http
            initialDelaySeconds: 30
            timeoutSeconds: 3
          resources:
            requests:
              cpu: 50m
              memory: 32Mi
            limits:
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/kvd
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: config
          configMap:
            name: kvd-front
        - name: tmp
          emptyDir: {}
