#!/usr/bin/env bash
# Builds a small installer CD for UEFI machines from Debian packages, without root: build.sh OUT.iso
# README.md says what it does.
set -euo pipefail

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly HERE
readonly FAT_MIB=31 # El Torito counts the sectors of a boot image in 16 bits
readonly MODULES=(virtio_pci virtio_blk virtio_net ahci sd_mod sr_mod isofs e1000 efivarfs button evdev)
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-1700000000} LC_ALL=C TZ=UTC MTOOLS_SKIP_CHECK=1

# shellcheck source=images/debian.sh
. "$HERE/../debian.sh"

make_initramfs() { # kernel version, file
  local root=$TMP/root base=$TMP/pkg/lib/modules/$1 module
  "$TMP/pkg/bin/busybox" depmod -b "$TMP/pkg" "$1" || die "cannot compute the kernel modules' dependencies"
  mkdir -p "$root"/{bin,dev,proc,sys,cd,lib/modules}
  cp "$TMP/pkg/bin/busybox" "$root/bin/"
  install -m 755 "$HERE/init" "$root/"
  install -m 755 "$HERE/marker" "$root/bin/"
  while read -r module; do
    cp "$base/$module" "$root/lib/modules/"
    printf '%s\n' "${module##*/}"
  done < <(modules_in_order "$base" "${MODULES[@]}") >"$root/lib/modules/order"
  [ -s "$root/lib/modules/order" ] || die "no kernel module was found"
  pack "$root" "$2"
}

grub_config() { # directory, kernel parameter
  printf 'linux /kernel console=ttyS0 quiet no_timer_check %s\ninitrd /initrd\nboot\n' "$2" >"$1/EFI/debian/grub.cfg"
}

main() {
  [ $# -eq 1 ] || die "usage: build.sh OUT.iso"
  need apt-get apt "it fetches the packages; this script needs Debian or a derivative"
  need cpio cpio "it packs the initramfs"
  need mformat mtools "it makes the EFI system partition"
  need genisoimage genisoimage "it writes the CD image"
  TMP=$(mktemp -d "${TMPDIR:-/tmp}/hearth-installer.XXXXXX")
  trap 'rm -rf "$TMP"' EXIT
  local package version cd=$TMP/cd
  use_image_suite main
  package=$(kernel_package linux-image-amd64)
  version=${package#linux-image-}
  fetch "$TMP/pkg" "$package" busybox-static shim-signed grub-efi-amd64-signed
  mkdir -p "$cd"/EFI/{BOOT,debian}
  cp "$TMP/pkg/usr/lib/shim/shimx64.efi.signed" "$cd/EFI/BOOT/BOOTX64.EFI"
  cp "$TMP/pkg/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed" "$cd/EFI/BOOT/grubx64.efi"
  cp "$TMP/pkg/boot/vmlinuz-$version" "$cd/kernel"
  make_initramfs "$version" "$cd/initrd"
  # The system partition is also the CD's boot image. Started from the CD, GRUB reads the CD's configuration and not this one.
  grub_config "$cd" installed
  truncate -s "${FAT_MIB}M" "$TMP/efi.img"
  mformat -i "$TMP/efi.img" -T $((FAT_MIB * 2048)) -h 64 -s 32 -N 48454152 -v SYSTEM ::
  mcopy -i "$TMP/efi.img" -s "$cd"/* ::/
  mv "$TMP/efi.img" "$cd/"
  grub_config "$cd" install
  partition "$cd/mbr.bin" 0 00 ef 1 "$FAT_MIB"
  printf '\x55\xaa' | dd of="$cd/mbr.bin" bs=1 seek=510 conv=notrunc status=none
  mkdir -p "$(dirname "$1")"
  genisoimage -quiet -r -V INSTALLER -e efi.img -no-emul-boot -o "$1.part" "$cd"
  mv "$1.part" "$1"
  printf '%s: kernel %s, %s bytes\n' "$1" "$version" "$(stat -c %s "$1")"
}

main "$@"
