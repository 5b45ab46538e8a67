#!/usr/bin/env bash
# Writes the two Kubernetes images, the Helm chart and the manifests into a directory. Prints the Debian packages in the
# images, and appends their Go modules to a file.
# Usage: kubernetes.sh VERSION GZIP_LEVEL DIRECTORY GO_MODULES
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
build=$1 level=$2 out=$3 go_modules=$4
version=${build%+*}
module=$here/../../kubernetes
TMP=$(mktemp -d)
trap 'rm -rf "$TMP"' EXIT
# shellcheck source=images/debian.sh
. "$here/../../images/debian.sh"
# shellcheck source=packaging/release/oci.sh
. "$here/oci.sh"

# The programs that the node plugin runs, and their packages with only the libraries that those programs need.
readonly DISK_PROGRAMS=(bin/mount sbin/blkid sbin/e2fsck sbin/mkfs.ext4 sbin/resize2fs sbin/mkfs.xfs usr/sbin/xfs_growfs)
readonly DISK_PACKAGES=(e2fsprogs mount util-linux xfsprogs libblkid1 libc6 libcom-err2 libext2fs2 libinih1 libmount1 libpcre2-8-0
  libselinux1 liburcu8 libuuid1)

add_disk_programs() { # root
  local libraries=$1/lib/x86_64-linux-gnu program
  fetch "$1" "${DISK_PACKAGES[@]}"
  rm -rf "$1/usr/lib/x86_64-linux-gnu/gconv" "$1"/usr/share/{man,locale}
  for program in "${DISK_PROGRAMS[@]}"; do
    "$libraries/ld-linux-x86-64.so.2" --inhibit-cache --library-path "$libraries:$1/usr/lib/x86_64-linux-gnu" --list "$1/$program" >"$TMP/libraries"
    ! grep '=>' "$TMP/libraries" | grep -v -F "$1" >&2 || die "the image lacks these libraries of $program; add their packages"
  done
  ln -s /proc/self/mounts "$1/etc/mtab"
}

write_program_image() { # program
  local root=$TMP/$1 config
  install -D -t "$root/usr/local/bin" "$TMP/programs/$1"
  install -D -m 644 -t "$root/usr/share/doc/hearth" "$here/../../LICENSE"
  install -D -m 644 -t "$root/etc/ssl/certs" "$TMP/ca-certificates.crt"
  config=$(jq -n --arg name "$1" '{Entrypoint: [$name], Env: ["PATH=/usr/local/bin:/usr/sbin:/sbin:/bin"], Labels: {"org.opencontainers.image.title": $name}}')
  write_image "$root" "$1" "$build" "$config" "$level" "$out/$1-$version-linux-amd64.oci.tar"
}

CGO_ENABLED=0 go build -C "$module" -buildvcs=false -trimpath -o "$TMP/programs/" \
  -ldflags "-s -w -X hearth/kubernetes/internal/hearth.Version=$build" ./cmd/...
go version -m "$TMP/programs" >>"$go_modules"

use_image_suite main
fetch "$TMP/certificates" ca-certificates
awk 1 "$TMP"/certificates/usr/share/ca-certificates/mozilla/*.crt >"$TMP/ca-certificates.crt"
add_disk_programs "$TMP/hearth-csi"
write_program_image hearth-csi
write_program_image hearth-cloud-controller

# In the checkout, the chart and the manifests have the version 0.0.0-dev.
cp -r "$module/chart" "$TMP/hearth"
sed -i "s/0\.0\.0-dev/$version/" "$TMP/hearth/Chart.yaml"
tar_of "$TMP" hearth | gzip "-${level}n" >"$out/hearth-chart-$version.tgz"
sed "s/0\.0\.0-dev/$version/" "$module/manifests.yaml" >"$out/hearth-kubernetes-$version.yaml"
print_packages ca-certificates "${DISK_PACKAGES[@]}"
