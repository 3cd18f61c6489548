#!/usr/bin/env bash
# Brings back a cluster that has lost all its volumes, from its continuous backup.
#
#   restore-cluster.sh [--force] URL [--history=NAME] [--at=TIME] [--revision=N] [--branch=ID] [--allow-unencrypted]
#
# It deletes the members' claims and pods, and the new pods restore the backup. The choices are those of kvutl
# restore. It works on the manifests and on the chart, and leaves no setting behind. Without --force, it deletes
# only a cluster that has started empty beside a backup. NAMESPACE (kvd) and TIMEOUT (30m) set others.
set -euo pipefail

fail() {
  echo "restore-cluster.sh: $1" >&2
  exit "${2:-1}"
}

usage="usage: restore-cluster.sh [--force] URL [--history=NAME] [--at=TIME] [--revision=N] [--branch=ID] [--allow-unencrypted]"
force=
url=
choices=
for word in "$@"; do
  [[ $word != *[\'$'\n']* ]] || fail "an argument has a quote or a line break; $usage" 2
  case $word in
  --force) force=yes ;;
  --allow-unencrypted) choices+=$'\nrestore-allow-unencrypted: true' ;;
  --history=?* | --at=?* | --branch=?*)
    name=${word%%=*}
    choices+=$'\n'"restore-${name#--}: '${word#*=}'"
    ;;
  --revision=*)
    [[ ${word#*=} =~ ^[1-9][0-9]*$ ]] || fail "'${word#*=}' is no revision" 2
    choices+=$'\n'"restore-revision: ${word#*=}"
    ;;
  s3://?* | gs://?* | az://?* | file:///?*)
    [ -z "$url" ] || fail "there are two URLs; $usage" 2
    url=$word
    ;;
  *) fail "'$word' is no backup URL and no option; $usage" 2 ;;
  esac
done
[ -n "$url" ] || fail "the URL of the backup is missing; $usage" 2
namespace=${NAMESPACE:-kvd}
[[ $namespace =~ ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$ ]] || fail "'$namespace' is no name of a namespace" 2
command -v kubectl >/dev/null || fail "kubectl is missing"
kube() { kubectl --namespace "$namespace" "$@"; }

facts=$(kube get statefulset etcd --output 'jsonpath={.spec.replicas} {..initContainers[*].envFrom[*].configMapRef.name}') ||
  fail "install the manifests or the chart first, with the backup's settings and Secrets"
[[ $facts == *etcd-restore* ]] || fail "the StatefulSet is too old for this script: apply the current manifests or chart"
size=${facts%% *}
[ "$size" -gt 0 ] || fail "the StatefulSet has no replicas: scale it up first"

claims=$(kube get pvc --output name | grep -E '^persistentvolumeclaim/data-etcd-[0-9]+$' || true)
if [ -z "$force" ] && [ -n "$claims" ]; then
  # kvctl doctor fails when it has a finding.
  findings=$(kube exec etcd-0 --container etcd -- kvctl doctor 2>&1 || true)
  [[ $findings == *"has started empty"* ]] ||
    fail "kvctl doctor in etcd-0 does not report an empty start beside a backup, so the volumes may have data. Add --force to delete them"
fi

kube create configmap etcd-restore --from-literal="RESTORE=restore-from: '$url'$choices" --dry-run=client --output yaml |
  kube apply --filename -
# shellcheck disable=SC2086 # one word for each claim
[ -z "$claims" ] || kube delete --wait=false $claims
pods=$(seq -f 'pod/etcd-%g' 0 $((size - 1)))
# shellcheck disable=SC2086
kube delete --ignore-not-found $pods

for pod in $pods; do
  until kube get "$pod" >/dev/null 2>&1; do
    [ $((tries = ${tries:-0} + 1)) -le 120 ] || fail "$pod is not created: see kubectl -n $namespace describe statefulset etcd"
    sleep 1
  done
done
echo "waiting for the restore: kubectl -n $namespace logs etcd-0 --container etcd --follow"
# shellcheck disable=SC2086
if ! kube wait --for condition=Ready --timeout "${TIMEOUT:-30m}" $pods; then
  kube logs etcd-0 --container etcd --tail 10 >&2 || true
  fail "the members are not ready. They keep trying; to choose another state, run this again with --force"
fi
kube delete configmap etcd-restore
kube logs etcd-0 --container etcd | grep 'restored the backup\|about the restored state' ||
  fail "the members are ready, but the log of etcd-0 shows no restore: check the data"
echo "$size members are ready in $namespace, with the data of $url"
