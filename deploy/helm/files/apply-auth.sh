#!/bin/sh
# Waits until the cluster serves, and runs `kvctl auth apply` with this script's arguments.
set -eu
# The kubelet does not keep the order of two streams.
exec 2>&1

# A Job that an upgrade has replaced must not go on to apply its outdated file.
trap 'exit 1' TERM

until status=$(kvctl auth status); do sleep 3; done
kvctl auth apply --command-timeout=60s "$@"
case $status in
*"Status: true"*) ;;
*)
  echo "Error: the users exist, but every client has full access, because auth.rbac turns authentication on only" \
    "in a new cluster. Run kvctl user add root and kvctl auth enable in a member's pod."
  exit 1
  ;;
esac
