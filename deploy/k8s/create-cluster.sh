#!/usr/bin/env bash
# Creates a cluster of SIZE members, with any of the components in components/.
#
#   create-cluster.sh [--print] SIZE [COMPONENT…]        create-cluster.sh 3 storage-ebs monitoring
#
# To resize the cluster, run the script again with another SIZE. It reuses the disks and data of an earlier
# cluster. --print writes the manifests to standard output instead of applying them. Variables: NAMESPACE
# (default kvd) and IMAGE.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)

refuse() {
  echo "create-cluster.sh: $1" >&2
  echo "usage: create-cluster.sh [--print] SIZE [COMPONENT…]   SIZE is 1, 3, 5 or 7" >&2
  exit 2
}

print=
if [ "${1:-}" = --print ]; then
  print=yes
  shift
fi
[ $# -ge 1 ] && [ -n "$1" ] || refuse "SIZE is missing: specify the number of members"
size=$1
shift
[[ $size =~ ^[0-9]+$ ]] || refuse "'$size' is not a valid number of members"
[[ $size =~ ^[0-9]{1,4}$ ]] || refuse "$size members are too many: 7 at most"
size=$((10#$size))
[ "$size" -ge 1 ] || refuse "a cluster needs at least one member"
[ "$size" -le 7 ] || refuse "$size members are too many: each write waits for a majority, 7 at most"
[ $((size % 2)) -eq 1 ] ||
  refuse "$size is even: it tolerates no more failures than $((size - 1)) members do, and costs more"
[ "${STATEFULSET:-etcd}" = etcd ] || refuse "the manifests support only the name etcd: unset STATEFULSET, or use helm"
. "$here/pods.sh"
for component in "$@"; do
  [[ $component =~ ^[a-z0-9-]+$ ]] && [ -f "$here/components/$component/kustomization.yaml" ] ||
    refuse "there is no component '$component': $(cd "$here/components" && echo *)"
done

folder=$here/.cluster
mkdir -p "$folder"
{
  cat <<YAML
# Written by create-cluster.sh for $size members in $namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: $namespace
resources:
  - ../base
YAML
  if [ $# -gt 0 ]; then
    echo "components:"
    printf '  - ../components/%s\n' "$@"
  fi
  cat <<YAML
replicas:
  - name: etcd
    count: $size
YAML
  if [[ " $* " == *" cert-manager "* && $namespace != kvd ]]; then
    printf 'patches:\n  - target: {kind: Certificate, name: etcd-server}\n    patch: |\n'
    printf '      - {op: add, path: /spec/dnsNames/-, value: "%s"}\n' \
      "etcd-client.$namespace"{,.svc,.svc.cluster.local} "*.etcd.$namespace.svc"{,.cluster.local}
  fi
  if [ -n "${IMAGE:-}" ]; then
    # The last colon after the last slash parts the tag from the name.
    name=$IMAGE
    tag=latest
    if [[ ${IMAGE##*/} == *:* ]]; then
      name=${IMAGE%:*}
      tag=${IMAGE##*:}
    fi
    printf 'images:\n  - name: kvd\n    newName: %s\n    newTag: "%s"\n' "$name" "$tag"
  fi
} >"$folder/kustomization.yaml"

if [ -n "$print" ]; then
  exec ${KUSTOMIZE:-kubectl kustomize} "$folder"
fi
if ! command -v kubectl >/dev/null; then
  echo "create-cluster.sh: kubectl is missing" >&2
  exit 1
fi

# An earlier cluster's disks can be reused only if a majority of its members returns.
disks=$(kubectl get pvc --namespace "$namespace" --ignore-not-found --output name |
  grep -c -E '^persistentvolumeclaim/data-etcd-[0-9]+$' || true)
running=$(kubectl get statefulset etcd --namespace "$namespace" --ignore-not-found \
  --output 'jsonpath={.spec.replicas}')
if [ "${running:-0}" -gt 0 ]; then
  [ "$running" = "$size" ] || echo "resizing the cluster from $running to $size members"
elif [ $((size * 2)) -le "$disks" ]; then
  echo "create-cluster.sh: $namespace has the disks of a cluster of $disks members, and $size would not be a" \
    "majority. Create the cluster at its old size, then shrink it. Delete the disks only if their data is backed up:" \
    "kubectl -n $namespace delete pvc data-etcd-N" >&2
  exit 1
elif [ "$disks" -gt 0 ]; then
  echo "reusing the $disks existing disks and their data"
fi

# Pods that have failed already may be what this run repairs. A member that was removed exits once and joins again.
excused=$(failed_pods)
fatal='CrashLoopBackOff|InvalidImageName'

# SIZE counts, also after a kubectl scale.
kubectl apply --server-side --force-conflicts --kustomize "$folder"
watch_pods rollout status statefulset/etcd --timeout "${TIMEOUT:-10m}"
echo "$size members are ready in $namespace: kubectl -n $namespace exec etcd-0 -- kvctl member list"
