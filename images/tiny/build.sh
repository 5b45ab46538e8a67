#!/usr/bin/env bash
# Builds the tiny guest image from Debian packages, without root: build.sh OUT.qcow2 [--kernel cloud|generic | --kernel-images DIRECTORY]
# What is inside and what it promises stands in README.md.
set -euo pipefail

readonly HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly FAT_MIB=32                 # boot partition; the kernel and the initramfs take about 20 MiB of it
readonly DISK_MIB=512               # virtual size; the part behind the boot partition becomes /data at first boot
readonly MAX_IMAGE_MIB=40
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-1700000000} LC_ALL=C TZ=UTC

# What the guest needs of the kernel's modules; their dependencies are found.
MODULES=(virtio_pci virtio_mmio virtio_blk virtio_net virtio-rng virtio_scsi sr_mod button evdev isofs nls_iso8859-1 virtio_console)
# Loaded after the login prompt.
LATE_MODULES=(virtio_balloon virtio_mem pvpanic-mmio pvpanic-pci)
# Only loaded by `modprobe`.
OPTIONAL_MODULES=(sd_mod efivarfs vfat nls_cp437 nls_ascii qemu_fw_cfg vmw_vsock_virtio_transport)
# What the SSH server needs, libraries included.
readonly SSH_PACKAGES=(dropbear-bin libc6 libcrypt1 libtomcrypt1 libtommath1 libgmp10 zlib1g)
readonly AGENT_PACKAGES=(qemu-guest-agent libglib2.0-0 libpcre2-8-0 libnuma1 libudev1 liburing2)
readonly LIBRARIES=(libc.so.6 libcrypt.so.1 libz.so.1 libtomcrypt.so.1 libtommath.so.1 libgmp.so.10
  libglib-2.0.so.0 libgmodule-2.0.so.0 libpcre2-8.so.0 libnuma.so.1 libudev.so.1 liburing.so.2 libm.so.6)

# shellcheck source=images/debian.sh
. "$HERE/../debian.sh"
# shellcheck source=images/tiny/kernel-images.sh
. "$HERE/kernel-images.sh"

check_tools() {
  need apt-get apt "it fetches the guest's packages; this script needs Debian or a derivative"
  need dpkg-deb dpkg "it unpacks the packages"
  need cpio "cpio syslinux mtools" "it packs the initramfs"
  need gzip gzip "it compresses the initramfs"
  need_boot_disk
}

make_root() { # kernel version
  local root=$TMP/root base=$TMP/pkg/lib/modules/$1 module library
  "$TMP/pkg/bin/busybox" depmod -b "$TMP/pkg" "$1" || die "cannot compute the kernel modules' dependencies"
  mkdir -p "$root"/{bin,sbin,dev,proc,sys,run,tmp,data,root,lib/modules,lib64,usr/sbin,usr/lib/shared,etc/dropbear}
  cp -R "$HERE/rootfs/." "$root/"
  find "$root" -type f \( -name 'rc*' -o -name init -o -name '*.sh' -o -path '*/acpi/*' -o -name udhcpc -o -name hotplug \) -exec chmod 755 {} +
  cp "$TMP/pkg/bin/busybox" "$root/bin/busybox"
  local applet
  for applet in $("$TMP/pkg/bin/busybox" --list); do
    [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
  done
  ln -s ../bin/busybox "$root/sbin/hwclock" # qemu-ga does not set the clock without it
  modules_in_order "$base" "${MODULES[@]}" "${LATE_MODULES[@]}" "${OPTIONAL_MODULES[@]}" >"$TMP/modules"
  mkdir "$root/lib/modules/$1"
  while read -r module; do cp "$base/$module" "$root/lib/modules/$1/"; done <"$TMP/modules"
  "$TMP/pkg/bin/busybox" depmod -b "$root" "$1" || die "cannot compute the kernel modules' dependencies"
  modules_in_order "$base" "${MODULES[@]}" | sed "s|.*/|$1/|" >"$root/lib/modules/order"
  printf '%s\n' "${LATE_MODULES[@]}" >"$root/lib/modules/late"
  cp "$TMP/pkg/usr/sbin/"{dropbear,qemu-ga} "$root/usr/sbin/"
  # Not in /lib: the static busybox would load pieces of this libc for its name lookups, and crash.
  for library in "${LIBRARIES[@]}"; do
    cp -L "$(find "$TMP/pkg" -name "$library" | head -n 1)" "$root/usr/lib/shared/$library" || die "no \`$library\` in the packages"
  done
  cp -L "$(find "$TMP/pkg" -name ld-linux-x86-64.so.2 | head -n 1)" "$root/lib64/"
  pack "$root" "$TMP/boot/initrd"
}

main() {
  local kernel=linux-image-cloud-amd64 kernel_images= packages=("${SSH_PACKAGES[@]}" "${AGENT_PACKAGES[@]}")
  case "$#:${2:-}:${3:-}" in
    1:: | 3:--kernel:cloud) ;;
    3:--kernel:generic)
      kernel=linux-image-amd64
      MODULES+=(ahci sd_mod e1000 e1000e crc32c_generic ext4)
      LATE_MODULES+=(i6300esb)
      OPTIONAL_MODULES+=(lpc_ich iTCO_wdt)
      ;;
    3:--kernel-images:?*)
      kernel_images=$3
      packages+=("${MKE2FS_PACKAGES[@]}")
      ;;
    *) die "usage: build.sh OUT.qcow2 [--kernel cloud|generic | --kernel-images DIRECTORY]" ;;
  esac
  readonly OUT=$1
  check_tools
  TMP=$(mktemp -d "${TMPDIR:-/tmp}/hearth-tiny.XXXXXX")
  trap 'rm -rf "$TMP"' EXIT
  local package version size
  use_image_suite main
  package=$(kernel_package "$kernel")
  fetch "$TMP/pkg" "$package" busybox-static "${packages[@]}"
  version=${package#linux-image-}
  mkdir "$TMP/boot"
  cp "$TMP/pkg/boot/vmlinuz-$version" "$TMP/boot/kernel"
  make_root "$version"
  [ -z "$kernel_images" ] || make_kernel_images "$version" "$kernel_images"
  cp "$HERE/syslinux.cfg" "$TMP/boot/"
  touch -d "@$SOURCE_DATE_EPOCH" "$TMP/boot"/*
  boot_disk "$TMP/disk.raw" "$FAT_MIB" "$TMP/boot"
  truncate -s "${DISK_MIB}M" "$TMP/disk.raw"
  mkdir -p "$(dirname "$OUT")"
  # Not compressed: the BIOS reads in small pieces, and inflating a cluster for each takes a third of an emulated boot.
  qemu-img convert -O qcow2 "$TMP/disk.raw" "$OUT.part"
  size=$(stat -c %s "$OUT.part")
  if [ "$size" -gt $((MAX_IMAGE_MIB * 1024 * 1024)) ]; then
    rm -f "$OUT.part"
    die "the image has $size bytes, more than $MAX_IMAGE_MIB MiB"
  fi
  mv "$OUT.part" "$OUT"
  printf '%s: kernel %s, initramfs %s bytes, image %s bytes\n' "$OUT" "$version" "$(stat -c %s "$TMP/boot/initrd")" "$size"
}

main "$@"
