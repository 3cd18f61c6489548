#!/usr/bin/env bash
# Brings back a cluster that has lost most of its volumes, with the data of one pod.
#
#   recover-quorum.sh [--force] POD
#
# Starts POD once with --force-new-cluster, and lets the other pods join it. The script deletes no claim, and
# refuses to run while another claim may hold data, because two old members could form a second cluster.
# Without --force, it also requires kvctl doctor to confirm that POD has every write in the backup. It works
# with the manifests and the chart, and is safe to repeat. Variables and their defaults: NAMESPACE (kvd),
# STATEFULSET (etcd), TIMEOUT (30m).
set -euo pipefail

. "$(dirname "$0")/pods.sh"

force=
if [ "${1:-}" = --force ]; then force=yes && shift; fi
[[ $# = 1 && $1 =~ ^$set-(0|[1-9][0-9]*)$ ]] || fail "usage: recover-quorum.sh [--force] POD, such as etcd-0" 2
survivor=$1
command -v kubectl >/dev/null || fail "kubectl is missing"

# Prints what the disk of a pod has: empty or unknown, or for data forced (the flag has acted), armed or identity.
disk() {
  # shellcheck disable=SC2016 # for the pod's shell
  kube exec "$1" --container etcd -- sh -c '
    for file in forced armed identity; do [ ! -e "$0/$file" ] || exec echo $file; done; echo empty
  ' /var/run/etcd/default.etcd/member 2>/dev/null || echo unknown
}

# Runs a command until it succeeds. The first argument is the failure after ten minutes, or if a pod fails.
await() {
  local failure=$1 deadline=$((SECONDS + 600))
  shift
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] && ! has_failed ||
      fail "$failure: see kubectl -n $namespace describe pods --selector app=$set"
    sleep 1
  done
}

has_disk() { [ "$(disk "$1")" = "$2" ]; }

# Sets the variables of render.sh for the pods that start from now on.
name_survivor() {
  kube create configmap "$set-restore" --from-literal="SURVIVOR=$1" --from-literal="REPLICAS=$size" \
    --dry-run=client --output yaml | kube apply --filename -
}

facts=$(kube get statefulset "$set" --output 'jsonpath={.spec.replicas} {..volumes[?(@.name=="config")].configMap.name}')
size=${facts%% *}
[ "${survivor##*-}" -lt "$size" ] || fail "the StatefulSet has $size replicas, so $survivor is not running: scale it up first"
# The pods of the chart have their files in the template.
[[ -z ${facts#* } || $(kube get configmap "${facts#* }" --output yaml) == *SURVIVOR* ]] ||
  fail "the StatefulSet is too old for this script: apply the current manifests or chart"

state=$(disk "$survivor")
[ "$state" != empty ] || fail "$survivor has no data: specify the pod that kvctl doctor recommends. Nothing was changed"
claims=$(kube get pvc --output 'jsonpath={range .items[*]}{.metadata.name}={.status.phase} {end}')
[[ " $claims" == *" data-$survivor=Bound"* ]] ||
  fail "$survivor has no volume claim, so a restart would erase its data: use restore-cluster.sh. Nothing was changed"
for claim in $claims; do
  [[ $claim =~ ^data-($set-[0-9]+)=Bound$ ]] || continue
  pod=${BASH_REMATCH[1]}
  [ "$pod" = "$survivor" ] || has_disk "$pod" empty ||
    fail "$pod has data, or is not running. If it can start with its data, the quorum may return without data loss. Only if its \
data is lost, or kvctl doctor lists it and names $survivor as the newest copy, delete the claim data-$pod and the pod. \
Try again when the new pod runs. Nothing was changed"
done

# Succeeds if the survivor is the newest copy, or if an earlier run has given it a quorum.
is_newest() {
  # kvctl doctor fails when it has a finding.
  findings=$(kube exec "$survivor" --container etcd -- kvctl doctor 2>&1 || true)
  [[ $findings == *"The newest copy is member "* ]] ||
    { [ "$state" = forced ] && kube exec "$survivor" --container etcd -- kvctl endpoint health >/dev/null 2>&1; }
}
[ -n "$force" ] || is_newest || fail "$findings
$survivor is not known to be the newest copy. To use the backup, save a snapshot of $survivor, and run \
restore-cluster.sh --force URL. To use $survivor and lose the writes that it lacks, add --force. Nothing was changed"

trap 'kube delete configmap "$set-restore" --ignore-not-found' EXIT
name_survivor none
pods=$(seq -f "pod/$set-%g" 0 $((size - 1)))
for pod in $pods; do
  [ "$pod" = "pod/$survivor" ] || kube delete --ignore-not-found "$pod"
done
if [ "$state" = forced ]; then
  # The flag acts again only after a start without it.
  kube delete "pod/$survivor"
  await "$survivor does not start" has_disk "$survivor" armed
fi
name_survivor "$survivor"
kube delete --ignore-not-found "pod/$survivor"
await "$survivor does not start" has_disk "$survivor" forced

ready() {
  await "$1 was not created" kube get "$1"
  watch_pods wait --for condition=Ready --timeout "${TIMEOUT:-30m}" "$1" || fail "$2"
}
ready "pod/$survivor" "$survivor is not ready: see kubectl -n $namespace logs $survivor --container etcd"
echo "$survivor accepts writes again"
for pod in $pods; do
  ready "$pod" "$survivor is serving clients, but $pod is not ready. It will join automatically once it starts"
done
echo "$size members are ready in $namespace, with the data of $survivor"
