
# render.sh removes this setting if you configure your own allowed name or peer files.
peer-cert-allowed-cn: etcd-peer # default
