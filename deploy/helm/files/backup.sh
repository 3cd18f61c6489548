#!/bin/sh
# Saves a snapshot and keeps the newest KEEP (24) of them, or fewer if the volume is full.
set -eu
keep=${KEEP:-24}
name=kvd-$(date -u +%Y%m%dT%H%M%SZ).db

copies() { ls -1 /backup | grep '^kvd-.*\.db$' || true; }
count() { copies | wc -l; }
delete_oldest() { rm "/backup/$(copies | head -n 1)"; }

# What an interrupted backup left.
rm -f /backup/kvd-*.part*
# Old copies go first, because the new one needs their room. The newest stays until then.
while [ "$(count)" -ge "$keep" ] && [ "$(count)" -gt 1 ]; do delete_oldest; done

# Under another name until it is whole: the drill and the copy take *.db only.
until output=$(kvctl snapshot save "/backup/$name.part" 2>&1); do
  echo "$output" >&2
  rm -f /backup/kvd-*.part*
  case $output in
  *"o space left on device"*) ;;
  *) exit 1 ;;
  esac
  if [ "$(count)" -le 1 ]; then
    echo "the volume has no room for another copy: increase its claim" >&2
    exit 1
  fi
  echo "the volume is full: deleting the oldest of $(count) copies" >&2
  delete_oldest
done
kvutl snapshot status "/backup/$name.part"
mv "/backup/$name.part" "/backup/$name"
while [ "$(count)" -gt "$keep" ]; do delete_oldest; done
echo "saved $name, $(count) kept"
