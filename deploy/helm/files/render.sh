#!/bin/sh
# Makes this pod's config file of the templates: fills in its name, its namespace and the scheme.
set -eu

cat /etc/kvd/*.yaml | sed \
  -e "s|@NAME@|$HOSTNAME|g" \
  -e "s|@NAMESPACE@|${NAMESPACE:-kvd}|g" \
  -e "s|@SCHEME@|${SCHEME:-http}|g" \
  >/run/kvd/kvd.yaml

# The peer-name component's default yields to the user's own allowed name or peer files, which it could cut off.
# The pattern matches a key of the peer settings whose value is on the same line or the next.
others=$(grep -v '^peer-cert-allowed-cn: .* # default$' /run/kvd/kvd.yaml)
if printf '%s\n' "$others" | sed -E 's,(^| )#.*,,; s,: *(null|~)[[:space:]]*$,:,; s,-file: "?/etc/kvd-tls/peer/,,g' |
  awk '/^[^ -]/ { is_peer = tolower($0) ~ /^"?peer-/ } is_peer' | tr -d "][\"'\r" | tr '\n' ';' |
  grep -qiE '(allowed-[a-z]+|(cert|key|ca)-file):( *[^ ;]|[ ;]*(- |[^ ;:]+ *;))'; then
  printf '%s\n' "$others" >/run/kvd/kvd.yaml
elif default=$(grep '^peer-cert-allowed-cn: .* # default$' /run/kvd/kvd.yaml); then
  # An empty name must not repeat the default's key.
  { printf '%s\n' "$others" | grep -viE '^"?peer-cert-allowed-cn"?:'; echo "$default"; } >/run/kvd/kvd.yaml
fi

# restore-cluster.sh sets these flags for one start. They replace those of the templates.
if [ -n "${RESTORE:-}" ]; then
  others=$(grep -v '^restore-' /run/kvd/kvd.yaml)
  printf '%s\n%s\n' "$others" "$RESTORE" >/run/kvd/kvd.yaml
fi

# recover-quorum.sh names the only pod with data. The others must not found an empty cluster while it restarts,
# so they expect all REPLICAS as founders.
if [ -n "${SURVIVOR:-}" ]; then
  others=$(grep -v '^autopilot-bootstrap-expect:' /run/kvd/kvd.yaml)
  printf '%s\nautopilot-bootstrap-expect: %s\n' "$others" "$REPLICAS" >/run/kvd/kvd.yaml
  if [ "$SURVIVOR" = "$HOSTNAME" ]; then
    printf 'force-new-cluster: true\nforce-bump-revision: 1000000000\n' >>/run/kvd/kvd.yaml
  fi
fi
