#!/usr/bin/env bash
# Prints the events of a watch with $1, which is curl or etcdctl, as ../watches.rs describes.
set -euo pipefail

url=http://127.0.0.1:$KVD_PORT
if [ "$1" = curl ]; then
  jq -n '{create_request: {key: "w/" | @base64, range_end: "w0" | @base64, prev_kv: true,
    start_revision: env.KVD_REVISION}}' | curl -sSN "$url/v3/watch" -d @-
else
  "${ETCDCTL_BIN:-etcdctl}" --endpoints="$url" --dial-timeout=60s -w json \
    watch w/ --prefix --prev-kv --rev="$KVD_REVISION"
fi | jq -r --unbuffered '(.result.events // .Events // [])[]
  | [if .type then "DELETE" else "PUT" end, .kv.mod_revision, (.kv.key, .kv.value, .prev_kv.value | . // "" | @base64d)]
  | join(",")'
