#!/usr/bin/env bash
# Runs three members on loopback until Ctrl-C or SIGTERM, then stops them cleanly.
#
# Data and logs are kept in .cluster/ (CLUSTER_DIR); the next run continues with them. If a member
# fails, for example because its port is taken, the script prints the end of its log, stops the
# others and exits 1. A member that is killed by a signal leaves the others running.
#
# KVD_BIN names the binary; CLUSTER_CLIENT_PORTS and CLUSTER_PEER_PORTS name three ports each.
# Arguments are passed to every member.
set -euo pipefail

kvd=${KVD_BIN:-target/release/kvd}
# Members would warn that it is no flag of theirs.
unset KVD_BIN
folder=${CLUSTER_DIR:-.cluster}
names=(m1 m2 m3)
read -r -a clients <<<"${CLUSTER_CLIENT_PORTS:-2379 22379 32379}"
read -r -a peers <<<"${CLUSTER_PEER_PORTS:-2380 22380 32380}"

[ -x "$kvd" ] || { echo "$kvd does not exist: run make build, or set KVD_BIN" >&2; exit 1; }
mkdir -p "$folder"

cluster=
for i in "${!names[@]}"; do
  cluster+="${cluster:+,}${names[i]}=http://127.0.0.1:${peers[i]}"
done

pids=()
stopping=
stop() {
  stopping=yes
  # Members that have ended cannot be signalled.
  kill -TERM "${pids[@]}" 2>/dev/null || true
}
trap stop INT TERM HUP

for i in "${!names[@]}"; do
  [ -z "$stopping" ] || break
  name=${names[i]}
  "$kvd" --name "$name" \
    --data-dir "$folder/$name.etcd" \
    --listen-client-urls "http://127.0.0.1:${clients[i]}" \
    --advertise-client-urls "http://127.0.0.1:${clients[i]}" \
    --listen-peer-urls "http://127.0.0.1:${peers[i]}" \
    --initial-advertise-peer-urls "http://127.0.0.1:${peers[i]}" \
    --initial-cluster "$cluster" \
    --initial-cluster-token local \
    "$@" >>"$folder/$name.log" 2>&1 &
  pids+=("$!")
  echo "$name: pid $!, clients at http://127.0.0.1:${clients[i]}, log in $folder/$name.log"
done
echo "Ctrl-C stops all three."
# The signal may have come before the newest member was in the list.
[ -z "$stopping" ] || stop

# Tells how member $1 ended with exit code $2. Codes above 128 mean that a signal ended it.
report() {
  if [ "$2" -ne 0 ] && [ "$2" -le 128 ]; then
    echo "${names[$1]} failed with exit code $2; the end of its log:" >&2
    tail -n 3 "$folder/${names[$1]}.log" >&2
    status=1
    if [ -z "$stopping" ]; then
      echo "Stopping the other members." >&2
      stop
    fi
  elif [ -z "$stopping" ]; then
    echo "${names[$1]} exited; the other members keep running"
  fi
}

# Bash before 4.3 cannot wait for whichever member ends first, so all are looked at in turn.
status=0
running=("${!pids[@]}")
while [ "${#running[@]}" -gt 0 ]; do
  left=()
  for i in "${running[@]}"; do
    if kill -0 "${pids[i]}" 2>/dev/null; then
      left+=("$i")
    else
      code=0
      wait "${pids[i]}" || code=$?
      report "$i" "$code"
    fi
  done
  running=(${left[@]+"${left[@]}"})
  [ "${#running[@]}" -eq 0 ] || sleep 0.2 || true
done
[ -z "$stopping" ] || echo "all members stopped"
exit "$status"
