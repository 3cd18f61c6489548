apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  labels:
    app: etcd
spec:
  serviceName: etcd
  # Members join and leave when this changes.
  replicas: 3
  # No member is ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # Disks stay when the set is deleted or shrinks.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app: etcd
  template:
    metadata:
      labels:
        app: etcd
    spec:
      serviceAccountName: etcd
      # Autopilot reads the number of replicas from the Kubernetes API.
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Two members on one node would fail together. The single-node component removes this rule.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: etcd
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: etcd
      initContainers:
        - name: config
          image: kvd:local
          command: [/bin/sh, /etc/kvd/render.sh]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          # Exists while restore-cluster.sh or recover-quorum.sh runs.
          envFrom:
            - configMapRef:
                name: etcd-restore
                optional: true
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              cpu: 100m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/kvd
              readOnly: true
            - name: run
              mountPath: /run/kvd
      containers:
        - name: etcd
          image: kvd:local
          command: [kvd, --config-file, /run/kvd/kvd.yaml]
          env:
            - name: KVCTL_ENDPOINTS
              value: http://127.0.0.1:2379
          # Credentials of a continuous backup, if there is one.
          envFrom:
            - secretRef:
                name: etcd-backup
                optional: true
          ports:
            - name: client
              containerPort: 2379
            - name: peer
              containerPort: 2380
            - name: metrics
              containerPort: 2381
          startupProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 3
            # Twenty minutes, for replaying a large log or waiting for the other members.
            failureThreshold: 600
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 3
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            initialDelaySeconds: 30
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          lifecycle:
            preStop:
              exec:
                command: [/bin/sh, /etc/kvd/prestop.sh]
          # Requests equal limits in all containers, so a node that runs out of memory kills other pods first.
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/run/etcd
            - name: config
              mountPath: /etc/kvd
              readOnly: true
            - name: run
              mountPath: /run/kvd
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: etcd-config
        - name: run
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
  volumeClaimTemplates:
    # Without apiVersion and kind, Argo CD reports a difference after a server-side apply.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        storageClassName: ssd
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
