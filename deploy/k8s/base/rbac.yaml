apiVersion: v1
kind: ServiceAccount
metadata:
  name: etcd
automountServiceAccountToken: false
---
# Members may read only their own StatefulSet, to learn the desired cluster size.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: etcd
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [etcd]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: etcd
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: etcd
subjects:
  - kind: ServiceAccount
    name: etcd
