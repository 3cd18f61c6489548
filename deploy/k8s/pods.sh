#!/usr/bin/env bash
# Sourced by the scripts beside it. Reads NAMESPACE (kvd), and STATEFULSET (etcd), the chart's fullnameOverride.

fail() {
  echo "${0##*/}: $1" >&2
  exit "${2:-1}"
}

namespace=${NAMESPACE:-kvd}
set=${STATEFULSET:-etcd}
[[ $namespace =~ ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$ ]] || fail "'$namespace' is not a valid namespace name" 2
[[ $set =~ ^[a-z]([-a-z0-9]*[a-z0-9])?$ ]] || fail "'$set' is not a valid StatefulSet name" 2

kube() { kubectl --namespace "$namespace" "$@"; }

# The states that count as a failure, and the lines of failed_pods that do not.
fatal='exit=[1-9]|CrashLoopBackOff|InvalidImageName'
excused=none

# Prints name and UID of each member's pod that has failed and is not being deleted.
failed_pods() {
  local pod='{.metadata.name} {.metadata.uid} deleted={.metadata.deletionTimestamp}'
  kube get pods --selector "app=$set" --output \
    "jsonpath={range .items[*]}$pod {.status..waiting.reason} exit={.status.containerStatuses..exitCode}{'\\n'}{end}" |
    grep -E "deleted= .*($fatal)" | cut -d' ' -f1,2 | grep -vxF "$excused" || true
}

# Succeeds, and shows the end of its log, if a pod has failed.
has_failed() {
  local pod
  pod=$(failed_pods)
  [ -n "$pod" ] || return 1
  echo "${pod%% *} has failed:" >&2
  # The container may have started again. The first command fails if it has not.
  kube logs "${pod%% *}" --container etcd --tail 5 --previous 2>/dev/null | grep -v '^unable to retrieve' >&2 ||
    kube logs "${pod%% *}" --all-containers --tail 5 >&2 || true
}

# Runs a command of kubectl that waits. Gives up as soon as a pod fails.
watch_pods() {
  kubectl --namespace "$namespace" "$@" &
  local waiting=$!
  while sleep 0.5 && kill -0 "$waiting" 2>/dev/null; do
    if has_failed; then
      kill "$waiting"
      return 1
    fi
  done
  wait "$waiting"
}
