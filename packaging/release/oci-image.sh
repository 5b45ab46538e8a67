#!/usr/bin/env bash
# Writes the OCI image as an archive, without root or a container engine, and prints the Debian packages in it.
# Usage: oci-image.sh PROGRAMS VERSION GZIP_LEVEL FILE
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
programs=$1 version=$2 level=$3 file=$4
TMP=$(mktemp -d)
trap 'rm -rf "$TMP"' EXIT
# shellcheck source=images/debian.sh
. "$here/../../images/debian.sh"
# shellcheck source=packaging/release/oci.sh
. "$here/oci.sh"

readonly PACKAGES=(busybox ca-certificates gcc-12-base libc6 libgcc-s1)
root=$TMP/root

make_root() {
  local libraries=$root/lib/x86_64-linux-gnu applet
  local run=("$libraries/ld-linux-x86-64.so.2" --library-path "$libraries")
  use_image_suite main
  fetch "$root" "${PACKAGES[@]}"
  rm -rf "$root/usr/lib/x86_64-linux-gnu/gconv" "$root/usr/share/man"
  for applet in $("${run[@]}" "$root/bin/busybox" --list); do
    [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
  done
  awk 1 "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
  echo 'root:x:0:0:root:/root:/bin/sh' >"$root/etc/passwd"
  echo 'root:x:0:' >"$root/etc/group"
  install -d -m 700 "$root/root" "$root/var/lib/hearth"
  install -d -m 1777 "$root/tmp"
  install -D -t "$root/usr/local/bin" "$programs"/{hearth,hearthd} "$here/entrypoint"
  install -D -m 644 -t "$root/usr/share/doc/hearth" "$here/../../LICENSE" "$here/../../console/dist/licenses.txt"
  ln -s hearthd "$root/usr/local/bin/etcd"
  "${run[@]}" "$programs/hearthd" --version >/dev/null || die "the programs need a newer C library than $IMAGE_SUITE's; build them there"
}

make_root
config=$(jq -n '{
  Entrypoint: ["entrypoint"], WorkingDir: "/", Env: ["PATH=/usr/local/bin:/bin", "HEARTH_DATA_DIR=/var/lib/hearth"],
  Volumes: {"/var/lib/hearth": {}}, Labels: {"org.opencontainers.image.title": "Hearth"}
}')
write_image "$root" hearth "$version" "$config" "$level" "$file"
print_packages "${PACKAGES[@]}"
