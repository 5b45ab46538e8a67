# Part of build.sh: the ISO image, which boots from a CD or a USB stick, with BIOS or UEFI.
# shellcheck shell=bash

readonly ISO_PACKAGES=(isolinux syslinux-common)

make_iso() { # directory with kernel, initrd and system.tar.gz; kernel arguments; the file to write
  local cd=$TMP/cd esp=$TMP/esp arguments="hearth.iso=yes $2" mib
  fetch "$TMP/pkg" "${ISO_PACKAGES[@]}"
  mkdir -p "$cd/isolinux" "$esp"/{EFI/BOOT,loader/entries}
  cp "$1"/{kernel,initrd,system.tar.gz} "$cd/"
  (cd "$cd" && sha256sum kernel initrd system.tar.gz >SHA256SUMS)

  cp "$TMP"/pkg/usr/lib/{ISOLINUX/isolinux.bin,syslinux/modules/bios/ldlinux.c32} "$cd/isolinux/"
  printf 'DEFAULT hearth\nLABEL hearth\n  KERNEL /kernel\n  INITRD /initrd\n  APPEND %s\n' "$arguments" >"$cd/isolinux/isolinux.cfg"

  # systemd-boot reads only its own partition.
  cp "$1"/{kernel,initrd} "$esp/"
  cp "$TMP/pkg/usr/lib/systemd/boot/efi/systemd-bootx64.efi" "$esp/EFI/BOOT/BOOTX64.EFI"
  printf 'title Install Hearth\nlinux /kernel\ninitrd /initrd\noptions %s\n' "$arguments" >"$esp/loader/entries/hearth.conf"
  mib=$(($(du -s -m --apparent-size "$esp" | cut -f 1) + 4))
  truncate -s "${mib}M" "$cd/efi.img"
  MTOOLS_SKIP_CHECK=1 mformat -i "$cd/efi.img" -T $((mib * 2048)) -h 64 -s 32 -N 48454152 -v HEARTH_ISO ::
  MTOOLS_SKIP_CHECK=1 mcopy -i "$cd/efi.img" -s "$esp"/* ::/

  xorriso -as mkisofs -quiet -r -V HEARTH -isohybrid-mbr "$TMP/pkg/usr/lib/ISOLINUX/isohdpfx.bin" \
    -c isolinux/boot.cat -b isolinux/isolinux.bin -no-emul-boot -boot-load-size 4 -boot-info-table \
    -eltorito-alt-boot -e efi.img -no-emul-boot -isohybrid-gpt-basdat -o "$3.new" "$cd" 2>"$TMP/xorriso.log" ||
    die "xorriso failed: $(cat "$TMP/xorriso.log")"
  mv "$3.new" "$3"
  printf '%s: %s bytes\n' "$3" "$(stat -c %s "$3")"
}
