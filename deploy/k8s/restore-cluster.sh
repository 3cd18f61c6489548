#!/usr/bin/env bash
# Brings back a cluster that has lost all its volumes, from its continuous backup.
#
#   restore-cluster.sh [--force] URL [--history=NAME] [--at=TIME] [--revision=N] [--branch=ID] [--allow-unencrypted]
#
# Checks that the pods' credentials and key can read the backup, then deletes the members' claims and pods so
# that the new pods restore it. The options are those of kvutl restore. Without --force, the script deletes
# only a cluster that started empty beside a backup. It works with the manifests and the chart, and leaves no
# setting behind. Variables and their defaults: NAMESPACE (kvd), STATEFULSET (etcd), TIMEOUT (30m).
set -euo pipefail

. "$(dirname "$0")/pods.sh"

usage="usage: restore-cluster.sh [--force] URL [--history=NAME] [--at=TIME] [--revision=N] [--branch=ID] [--allow-unencrypted]"
force=
url=
choices=
flags=()
for word in "$@"; do
  [[ $word != *[\'$'\n']* ]] || fail "an argument contains a quote or a line break; $usage" 2
  case $word in
  --force) force=yes ;;
  --allow-unencrypted) choices+=$'\nrestore-allow-unencrypted: true' ;;
  --history=?* | --at=?* | --branch=?*)
    name=${word%%=*}
    choices+=$'\n'"restore-${name#--}: '${word#*=}'"
    ;;
  --revision=*)
    [[ ${word#*=} =~ ^[1-9][0-9]*$ ]] || fail "'${word#*=}' is not a valid revision" 2
    choices+=$'\n'"restore-revision: ${word#*=}"
    ;;
  s3://?* | gs://?* | az://?* | file:///?*)
    [ -z "$url" ] || fail "more than one URL was given; $usage" 2
    url=$word
    ;;
  *) fail "'$word' is neither a backup URL nor an option; $usage" 2 ;;
  esac
  [[ $word == --force || $word != --* ]] || flags+=("--restore-${word#--}")
done
[ -n "$url" ] || fail "the URL of the backup is missing; $usage" 2
command -v kubectl >/dev/null || fail "kubectl is missing"

facts=$(kube get statefulset "$set" --output 'jsonpath={.spec.replicas} {..initContainers[*].envFrom[*].configMapRef.name}') ||
  fail "install the manifests or the chart first, with the backup's settings and Secrets"
[[ $facts == *"$set-restore"* ]] || fail "the StatefulSet is too old for this script: apply the current manifests or chart"
size=${facts%% *}
[ "$size" -gt 0 ] || fail "the StatefulSet has no replicas: scale it up first"

claims=$(kube get pvc --output name | grep -E "^persistentvolumeclaim/data-$set-[0-9]+$" || true)
# Without persistence, the data is in the pods themselves.
pod_volume=$(kube get statefulset "$set" --output 'jsonpath={.spec.template.spec.volumes[?(@.name=="data")].name}')
if [ -z "$force" ] && [ -n "$claims$pod_volume" ]; then
  # kvctl doctor fails when it has a finding.
  findings=$(kube exec "$set-0" --container etcd -- kvctl doctor 2>&1 || true)
  [[ $findings == *"has started empty"* ]] ||
    fail "kvctl doctor in $set-0 does not report that the cluster started empty despite a backup, so the volumes may contain data. Add --force to delete them"
fi

# Starts a pod like the members', but without their claim, their label and their probes.
start_planner() {
  local spec metadata patch path
  spec=$(kube get statefulset "$set" --output 'jsonpath={.spec.template.spec}')
  metadata=$(kube get statefulset "$set" --output 'jsonpath={.spec.template.metadata}')
  add() { patch+=",{\"op\":\"add\",\"path\":\"$1\",\"value\":$2}"; }
  add /metadata "$metadata"
  add /metadata/name "\"$planner\""
  add /metadata/labels/app "\"$planner\""
  add /spec "$spec"
  [ -n "$pod_volume" ] || add /spec/volumes/- '{"name":"data","emptyDir":{}}'
  add /spec/containers/0/command '["sleep","86400"]'
  add /spec/containers/0/resources/requests '{"cpu":"10m","memory":"64Mi"}'
  for path in affinity containers/0/{startupProbe,readinessProbe,livenessProbe,lifecycle}; do add "/spec/$path" null; done
  trap 'kube delete pod "$planner" --ignore-not-found --now >/dev/null' EXIT
  kube run "$planner" --image unused --override-type json --overrides "[${patch#,}]" -- true
  kube wait --for condition=Ready --timeout 3m "pod/$planner" ||
    fail "could not start a pod to read the backup: see kubectl -n $namespace events. Nothing was deleted"
}

# A member's pod will do unless it is down, or older than the template, whose key may be another.
planner=$set-0
current=$(kube get statefulset "$set" --output 'jsonpath={.status.updateRevision}')
revision=$(kube get "pod/$planner" --ignore-not-found --output 'jsonpath={.metadata.labels.controller-revision-hash}')
if [ "${revision:-$current}" != "$current" ] || ! kube exec "$planner" --container etcd -- true 2>/dev/null; then
  planner=$set-restore-plan
  start_planner
fi
# shellcheck disable=SC2016 # for the pod's shell
kube exec "$planner" --container etcd -- sh -c '
  setting() { grep -s "^$1:" /run/kvd/kvd.yaml | sed "s/^[^:]*://; s/ #.*//" | xargs; }
  exec kvd --restore-dry-run --backup-key-file="$(setting backup-key-file)" --backup-to="$(setting backup-to)" \
    --backup-owner="$(setting backup-owner)" "$@"
' sh --restore-from="$url" ${flags[@]+"${flags[@]}"} || fail "$url cannot be restored as asked. Nothing was deleted"

kube create configmap "$set-restore" --from-literal="RESTORE=restore-from: '$url'$choices" --dry-run=client --output yaml |
  kube apply --filename -
# shellcheck disable=SC2086 # one word for each claim
[ -z "$claims" ] || kube delete --wait=false $claims
pods=$(seq -f "pod/$set-%g" 0 $((size - 1)))
# shellcheck disable=SC2086
kube delete --ignore-not-found $pods

for pod in $pods; do
  until kube get "$pod" >/dev/null 2>&1; do
    [ $((tries = ${tries:-0} + 1)) -le 120 ] || fail "$pod was not created: see kubectl -n $namespace describe statefulset $set"
    sleep 1
  done
done
echo "waiting for the restore: kubectl -n $namespace logs $set-0 --container etcd --follow"
# shellcheck disable=SC2086
if ! watch_pods wait --for condition=Ready --timeout "${TIMEOUT:-30m}" $pods; then
  fail "the members are not ready. They keep trying; to choose another state, run this again with --force"
fi
kube delete configmap "$set-restore"
kube logs "$set-0" --container etcd | grep 'restored the backup\|about the restored state' ||
  fail "the members are ready, but the log of $set-0 shows no restore: check the data"
echo "$size members are ready in $namespace, with the data of $url"
