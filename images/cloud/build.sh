#!/usr/bin/env bash
# Builds a Debian cloud image out of Debian's packages, as root: build.sh OUT.qcow2 [FURTHER_PACKAGE...]
# What is inside and what for stands in README.md.
set -euo pipefail

readonly HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly SUITE=${HEARTH_DEBIAN_SUITE:-trixie}
readonly FAT_MIB=64 ROOT_MIB=1400   # the root partition is the last one, so that it can grow with the disk

# What Debian's own cloud images have, as far as it is about the cloud.
readonly PACKAGES=(linux-image-cloud-amd64 systemd-sysv systemd-resolved dbus netplan.io cloud-init cloud-guest-utils fdisk
  openssh-server sudo iproute2 ca-certificates qemu-guest-agent util-linux-extra "${@:2}")
readonly LEFT_OUT=(/usr/share/{man,info,doc,locale,lintian,bug}/'*')

# shellcheck source=images/debian.sh
. "$HERE/../debian.sh"

make_root() { # folder
  # Nobody needs the folder after a crash.
  local path options=(--dpkgopt=force-unsafe-io)
  for path in "${LEFT_OUT[@]}"; do options+=("--dpkgopt=path-exclude=$path"); done
  mmdebstrap --quiet --mode=root --variant=minbase --include="${PACKAGES[*]}" "${options[@]}" \
    --essential-hook="cp -R '$HERE/rootfs/.' \"\$1/\"" "$SUITE" "$1" 2>"$TMP/mmdebstrap.log" ||
    die "mmdebstrap failed: $(tail -n 5 "$TMP/mmdebstrap.log")"
  # What every machine makes for itself.
  rm -f "$1"/etc/ssh/ssh_host_* "$1/etc/hostname"
  : >"$1/etc/machine-id"
  ln -sf ../run/systemd/resolve/stub-resolv.conf "$1/etc/resolv.conf"
}

main() {
  [ $# -ge 1 ] || die "usage: build.sh OUT.qcow2 [FURTHER_PACKAGE...]"
  [ "$(id -u)" = 0 ] || die "only root can give files to other users; run it as root"
  need mmdebstrap mmdebstrap "it installs Debian into a folder"
  need mke2fs e2fsprogs "it makes the root file system"
  need_boot_disk
  TMP=$(mktemp -d "${TMPDIR:-/tmp}/hearth-cloud.XXXXXX")
  trap 'rm -rf "$TMP"' EXIT
  make_root "$TMP/root"
  mkdir "$TMP/boot"
  cp -L "$TMP/root/vmlinuz" "$TMP/boot/kernel"
  cp -L "$TMP/root/initrd.img" "$TMP/boot/initrd"
  cp "$HERE/syslinux.cfg" "$TMP/boot/"
  boot_disk "$TMP/disk.raw" "$FAT_MIB" "$TMP/boot" "$ROOT_MIB"
  mke2fs -q -t ext4 -L root -E offset=$(((1 + FAT_MIB) << 20)) -d "$TMP/root" "$TMP/disk.raw" "${ROOT_MIB}M"
  mkdir -p "$(dirname "$OUT")"
  qemu-img convert -O qcow2 "$TMP/disk.raw" "$OUT.part"
  mv "$OUT.part" "$OUT"
  printf '%s: Debian %s, image %s bytes\n' "$OUT" "$SUITE" "$(stat -c %s "$OUT")"
}

readonly OUT=${1:-}
main "$@"
