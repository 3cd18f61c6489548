apiVersion: v1
kind: ServiceAccount
metadata:
  name: etcd
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::111122223333:role/kvd-backup
    # iam.gke.io/gcp-service-account: kvd-backup@my-project.iam.gserviceaccount.com
    # Azure also needs the label azure.workload.identity/use: "true" on the pods.
    # azure.workload.identity/client-id: 00000000-0000-0000-0000-000000000000
