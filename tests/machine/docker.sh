# shellcheck shell=bash
# Shared by the jobs that use Docker.
# The machine cannot reach a registry, so its own files replace the base images.

diagnose() {
  docker ps --all --format '{{.Names}} {{.Status}}'
  for name in $(docker ps --all --format '{{.Names}}'); do
    docker logs "$name" 2>&1 | tail -n 12 | sed "s/^/${name:0:16}: /"
  done
}

# import_image NAME FILE...: creates an image of the files and the libraries that they need.
import_image() {
  local root
  root=$(mktemp -d)
  mkdir -m 1777 "$root/tmp"
  cp --dereference --parents "${@:2}" "$root"
  # ldd fails for files that are not dynamically linked.
  { ldd "${@:2}" 2>/dev/null || true; } | awk '/^\t/ && match($0, "/[^ ]+") { print substr($0, RSTART, RLENGTH) }' |
    sort -u | xargs -r cp --dereference --parents --update --target-directory="$root"
  [ ! -e "$root/bin/busybox" ] || "$root/bin/busybox" --install "$root/bin"
  chmod 755 "$root"
  tar -cC "$root" . | docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin' - "$1"
}

# base_image DOCKERFILE STAGE
base_image() { sed -n "s/^FROM \(.*\) AS $2$/\1/p" "$1"; }

# import_distroless DOCKERFILE STAGE: creates the stage's base image, which lacks libgcc_s, and the image that supplies it.
import_distroless() {
  local records=(/usr/share/doc/gcc-14-base/copyright /var/lib/dpkg/status.d/libgcc-s1)
  mkdir -p "${records[@]%/*}"
  touch "${records[@]}"
  import_image "$(base_image "$1" libgcc)" /usr/lib/x86_64-linux-gnu/libgcc_s.so.1 "${records[@]}"
  import_image "$(base_image "$1" "$2")" /lib/x86_64-linux-gnu/libm.so.6
}

start_docker() {
  ip link add dummy0 up type dummy
  ip address add 10.0.0.1/24 dev dummy0
  # Otherwise Docker forwards unknown names to public servers, and a swarm asks the registry for every image.
  echo "nameserver 10.0.0.1" >/etc/resolv.conf
  systemctl set-environment DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1
  systemctl start docker
  docker --version
}
