apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery:
  bootstrapToken: {apiServerEndpoint: "172.30.0.11:6443", token: abcdef.0123456789abcdef, unsafeSkipCAVerification: true}
controlPlane:
  certificateKey: "0123456789012345678901234567890123456789012345678901234567890123"
  localAPIEndpoint: {advertiseAddress: ADDRESS}
nodeRegistration:
  criSocket: unix:///run/containerd/containerd.sock
  imagePullPolicy: Never
  taints: []
