#!/usr/bin/env bash
# Makes what machines without a system are installed from, out of Debian packages and built programs, without root:
#   build.sh [OPTION...] PROGRAMS OUT
# README.md has the options and the contents.
set -euo pipefail

readonly HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly BUILT=${SOURCE_DATE_EPOCH:-$(date +%s)}
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-1700000000} LC_ALL=C TZ=UTC

# Kernel modules, by extended regular expressions for their paths; what they depend on is found.
readonly BOOT_MODULES='^kernel/(drivers/(ata|block|hid/(hid-generic|usbhid/usbhid)|hv|md/raid(0|1|10)[.]|message|mmc|nvme|scsi|virtio|pci/controller|usb/(host|storage)|net/(bonding|ethernet|phy|mdio|usb|hyperv|vmxnet3|virtio_net)|char/hw_random|acpi/button)|net/8021q|fs/(efivarfs|ext4|fat|isofs|overlayfs|nls/nls_(ascii|cp437|utf8))|crypto/crc32c|arch/x86/crypto/crc32c)'
readonly NO_NODE_MODULES='^kernel/(sound|drivers/(accessibility|comedi|gpu|iio|infiniband|isdn|media|net/(can|wireless|wwan)|parport|pcmcia|staging|video)|fs/(ceph|cifs|gfs2|jfs|ocfs2|reiserfs|ubifs))/'
# The packages of the installer's image, libraries included, and those of every node. The guests' have many libraries: apt
# finds them.
readonly INSTALLER_PACKAGES=(busybox libc6 libgcc-s1 fdisk libfdisk1 libsmartcols1 libblkid1 libuuid1 libreadline8 libtinfo6
  e2fsprogs libext2fs2 libcom-err2 extlinux syslinux systemd-boot-efi dosfstools efibootmgr libefiboot1 libefivar1 libpopt0
  mdadm libudev1 chrony tar libacl1 libselinux1 libpcre2-8-0 pigz zlib1g)
readonly CHRONY_LIBRARIES=(libgnutls30 libcap2 libseccomp2 libedit2)
# From Debian's component non-free-firmware: for network cards and host bus adapters that do not work without, and CPU microcode.
readonly FIRMWARE_PACKAGES=(firmware-bnx2 firmware-bnx2x firmware-qlogic firmware-realtek)
readonly MICROCODE_PACKAGES=(intel-microcode amd64-microcode)
readonly NODE_PACKAGES=(busybox libc6 libgcc-s1 ca-certificates)
# What lets a first node, installed from the ISO image, boot the others from the network.
readonly PXE_PACKAGES=(dnsmasq-base ipxe)

# shellcheck source=images/debian.sh
. "$HERE/../debian.sh"
# shellcheck source=images/metal/iso.sh
. "$HERE/iso.sh"

usage() { die "usage: build.sh [--kernel cloud] [--no-guests] [--no-extras] [--no-firmware] [--fast] [--ssh-keys FILE] [--tiny-image FILE] [--iso [--iso-kernel-args TEXT]] PROGRAMS OUT"; }

kernel=linux-image-amd64 guests=yes firmware=yes level=6 ssh_keys='' tiny='' iso=no iso_args='console=tty0 console=ttyS0,115200'
needs=(required optional extra)
while [ $# -gt 2 ]; do
  case "$1" in
  --kernel) [ "$2" = cloud ] || usage; kernel=linux-image-cloud-amd64 firmware=no; shift ;;
  --no-guests) guests=no ;;
  --no-extras) needs=(required optional) ;;
  --no-firmware) firmware=no ;;
  --fast) level=1 ;;
  --ssh-keys) ssh_keys=$2; shift ;;
  --tiny-image) tiny=$2; shift ;;
  --iso) iso=yes ;;
  --iso-kernel-args) iso_args=$2; shift ;;
  *) usage ;;
  esac
  shift
done
[ $# -eq 2 ] || usage
readonly PROGRAMS=$1 OUT=$2

check() {
  need apt-get apt "it fetches packages; this script needs Debian or a derivative"
  need dpkg-deb dpkg "it unpacks the packages"
  need cpio cpio "it packs the initramfs"
  need strip binutils "it makes the programs smaller"
  if [ "$iso" = yes ]; then
    [ -n "$ssh_keys" ] || die "--iso needs --ssh-keys FILE: SSH is the only way to log in to the first node"
    need xorriso xorriso "it writes the ISO image"
    need mformat mtools "it makes the ISO image's EFI system partition"
  fi
  local file
  for file in "$PROGRAMS"/{hearth,hearthd,kindling-installer} ${ssh_keys:+"$ssh_keys"} ${tiny:+"$tiny"}; do
    [ -r "$file" ] || die "there is no file \`$file\`. The programs are built by: cargo build -p hearth -p hearthd -p kindling-installer"
  done
}

# Copies a program into a root folder, with the libraries that it needs of the unpacked packages.
add_program() { # root, program, path below the root
  local library
  install -D -m 755 "$2" "$1/$3"
  strip --strip-all "$1/$3"
  "$TMP/pkg/lib64/ld-linux-x86-64.so.2" --library-path "$TMP/pkg/lib/x86_64-linux-gnu:$TMP/pkg/usr/lib/x86_64-linux-gnu" \
    --list "$1/$3" >"$TMP/libraries" || die "\`$2\` needs libraries that Debian 12 does not have; build it on Debian 12: $(grep 'not found' "$TMP/libraries")"
  awk '$2 == "=>" && $3 ~ /^\// {print $3}' "$TMP/libraries" | while read -r library; do
    install -D -m 755 "$library" "$1/lib/x86_64-linux-gnu/${library##*/}"
  done
  install -D -m 755 "$TMP/pkg/lib64/ld-linux-x86-64.so.2" "$1/lib64/ld-linux-x86-64.so.2"
}

# What both systems need to check, assemble and replace disks.
add_disk_tools() { # root
  local program
  for program in sbin/{sfdisk,e2fsck,mkfs.fat,mdadm} bin/efibootmgr usr/bin/extlinux; do
    add_program "$1" "$TMP/pkg/$program" "$program"
  done
  install -m 755 "$HERE/assemble-raid" "$HERE/hearth-os" "$HERE/netboot/sbin/add-boot-entry" "$1/sbin/"
  install -D -m 644 "$TMP/pkg/usr/lib/SYSLINUX/gptmbr.bin" "$1/usr/share/hearth/gptmbr.bin"
}

# The folders that everything expects, what both systems have, and busybox under all its names.
add_base() { # root
  local applet
  mkdir -p "$1"/{bin,sbin,usr/bin,usr/sbin,dev,proc,sys,run,tmp,root,mnt,var/log,etc}
  install -d -m 1777 "$1/var/tmp"
  install -D -m 755 "$HERE/load-modules" "$1/sbin/load-modules"
  for applet in $("$1/bin/busybox" --list); do
    [ -e "$1/bin/$applet" ] || [ -e "$1/sbin/$applet" ] || [ -e "$1/usr/bin/$applet" ] || [ -e "$1/usr/sbin/$applet" ] ||
      ln -s busybox "$1/bin/$applet"
  done
  # Where the kernel looks for them.
  ln -sf ../bin/busybox "$1/sbin/init"
  ln -sf ../bin/busybox "$1/sbin/modprobe"
}

# Copies modules and what they depend on, and makes the lists that modprobe reads.
add_modules() { # root, kernel version, grep option, regular expression
  local base=$TMP/pkg/lib/modules/$2
  mkdir -p "$1/lib/modules/$2"
  awk -v option="$3" -v want="$4" '
    { split($1, self, ":"); if ((self[1] ~ want) == (option == "only")) { print self[1]; for (i = 2; i <= NF; i++) print $i } }' \
    "$base/modules.dep" | sort -u >"$TMP/modules"
  [ -s "$TMP/modules" ] || die "no kernel module was found"
  (cd "$base" && xargs -a "$TMP/modules" cp --parents -t "$1/lib/modules/$2")
  "$TMP/pkg/bin/busybox" depmod -b "$1" "$2"
}

# Fetches from the component non-free-firmware of the machine's Debian mirror, whether or not apt is configured for it.
fetch_firmware() {
  local -x APT_CONFIG=$APT_CONFIG
  use_image_suite non-free-firmware
  fetch "$TMP/firmware" "${FIRMWARE_PACKAGES[@]}"
  fetch "$TMP/microcode" "${MICROCODE_PACKAGES[@]}"
  versions "${FIRMWARE_PACKAGES[@]}" "${MICROCODE_PACKAGES[@]}" >"$TMP/versions"
}

versions() { # package...
  apt-cache show --no-all-versions "$@" | awk '/^Package: / {name = $2} /^Version: / {print name, $2}'
}

# Copies the firmware files that the modules in a root folder name.
add_firmware() { # root
  [ "$firmware" = yes ] || return 0
  local file
  find "$1/lib/modules" -name '*.ko' -exec grep -a -h -o 'firmware=[[:graph:]]*' {} + | cut -d = -f 2 | sort -u | while read -r file; do
    [ ! -f "$TMP/firmware/lib/firmware/$file" ] || install -D -m 644 "$TMP/firmware/lib/firmware/$file" "$1/lib/firmware/$file"
  done
}

# The kernel looks for microcode in an uncompressed archive at the start of the initrd.
prepend_microcode() { # initrd
  [ "$firmware" = yes ] || return 0
  local early=$TMP/early/kernel/x86/microcode
  mkdir -p "$early"
  cat "$TMP"/microcode/lib/firmware/intel-ucode/* >"$early/GenuineIntel.bin"
  cat "$TMP"/microcode/lib/firmware/amd-ucode/*.bin >"$early/AuthenticAMD.bin"
  pack "$TMP/early" "$TMP/early.gz"
  { gzip -dc "$TMP/early.gz" && cat "$1"; } >"$TMP/joined"
  mv "$TMP/joined" "$1"
}

make_initrd() { # kernel version
  local root=$TMP/initrd
  mkdir -p "$root"
  cp -R "$HERE/netboot/." "$root/"
  add_program "$root" "$TMP/pkg/bin/busybox" bin/busybox
  add_disk_tools "$root"
  add_program "$root" "$TMP/pkg/sbin/mkfs.ext4" sbin/mkfs.ext4
  # pigz decompresses the system faster than busybox, whose tar cannot call it.
  add_program "$root" "$TMP/pkg/bin/tar" bin/tar
  add_program "$root" "$TMP/pkg/usr/bin/pigz" bin/gzip
  add_program "$root" "$PROGRAMS/kindling-installer" usr/bin/kindling-installer
  add_base "$root"
  install -D -m 644 "$TMP/pkg/usr/lib/systemd/boot/efi/systemd-bootx64.efi" "$root/usr/share/hearth/systemd-bootx64.efi"
  add_modules "$root" "$1" only "$BOOT_MODULES"
  add_firmware "$root"
  chmod 755 "$root/init" "$root/etc/udhcpc" "$root"/sbin/{hearth-install,iso-consoles}
  pack "$root" "$OUT/initrd.new"
  prepend_microcode "$OUT/initrd.new"
}

make_system() { # kernel version
  local root=$TMP/system more=()
  [ "$guests" = no ] || mapfile -t more < <("$HERE/../../packaging/host-packages" debian "${needs[@]}")
  # Also without keys: a node that is updated to this image keeps its own.
  more+=(dropbear-bin)
  [ "$iso" = no ] || more+=("${PXE_PACKAGES[@]}")
  with_dependencies "${more[@]}" >"$TMP/packages"
  mapfile -t more <"$TMP/packages"
  fetch "$root" "${NODE_PACKAGES[@]}" "${more[@]}"
  rm -rf "$root"/usr/share/{doc,man,info,locale,lintian,bug,iso-codes,xml} "$root"/usr/lib/x86_64-linux-gnu/gconv
  # Emulators and firmware for other machine types, and the file types that genisoimage needs only for HFS.
  rm -f "$root"/usr/{libexec/qemu-system-i386,bin/qemu-system-{i386,x86_64-microvm},lib/file/magic.mgc} \
    "$root"/usr/share/qemu/{skiboot.lid,slof.bin,openbios-*,opensbi-*,hppa-*,s390-*,palcode-*}
  # Packages are only unpacked, so this stands in for update-ca-certificates.
  awk 1 "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
  cp -R "$HERE/system/." "$root/"
  chmod 755 "$root"/etc/{rc,hearth/*,acpi/PWRF/*} "$root/usr/sbin/hearth-replace-disk"
  add_disk_tools "$root"
  add_program "$root" "$TMP/pkg/usr/sbin/chronyd" usr/sbin/chronyd
  add_program "$root" "$TMP/pkg/usr/bin/chronyc" usr/bin/chronyc
  add_program "$root" "$PROGRAMS/hearth" usr/bin/hearth
  add_program "$root" "$PROGRAMS/hearthd" usr/bin/hearthd
  add_base "$root"
  if [ "$guests" = no ]; then add_modules "$root" "$1" only "$BOOT_MODULES"; else add_modules "$root" "$1" "all but" "$NO_NODE_MODULES"; fi
  add_firmware "$root"
  if [ -n "$tiny" ]; then install -D -m 644 "$tiny" "$root/usr/share/hearth/tiny.qcow2"; fi
  if [ -n "$tiny" ]; then find "$(dirname "$tiny")" -maxdepth 1 \( -name tiny-kernel.tar -o -name microvm-kernel.tar \) -exec install -m 644 -t "$root/usr/share/hearth" {} +; fi
  if [ -n "$ssh_keys" ]; then
    install -D -m 600 "$ssh_keys" "$root/root/.ssh/authorized_keys"
    chmod 700 "$root/root" "$root/root/.ssh"
  fi
  mkdir -p "$root/etc/dropbear"
  echo "$BUILT" >"$root/usr/share/hearth/built"
  # An image is named after its system.tar.gz, which must therefore change with these two.
  cat "$OUT"/{kernel,initrd}.new | sha256sum >"$root/usr/share/hearth/boot.sha256"
  versions "linux-image-$1" "${INSTALLER_PACKAGES[@]}" "${CHRONY_LIBRARIES[@]}" "${NODE_PACKAGES[@]}" "${more[@]}" >>"$TMP/versions"
  sort -u "$TMP/versions" >"$root/usr/share/hearth/packages"
  tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$root" -c . |
    gzip -n "-$level" >"$OUT/system.tar.gz.new"
}

main() {
  check
  TMP=$(mktemp -d "${TMPDIR:-/tmp}/hearth-metal.XXXXXX")
  trap 'rm -rf "$TMP"' EXIT
  mkdir -p "$OUT"
  local package version name libraries
  use_image_suite main
  package=$(kernel_package "$kernel")
  version=${package#linux-image-}
  mapfile -t libraries < <(with_dependencies "${CHRONY_LIBRARIES[@]}")
  fetch "$TMP/pkg" "$package" "${INSTALLER_PACKAGES[@]}" "${libraries[@]}"
  "$TMP/pkg/bin/busybox" depmod -b "$TMP/pkg" "$version" || die "cannot compute the kernel modules' dependencies"
  [ "$firmware" = no ] || fetch_firmware
  cp "$TMP/pkg/boot/vmlinuz-$version" "$OUT/kernel.new"
  make_initrd "$version"
  make_system "$version"
  for name in kernel initrd system.tar.gz; do mv "$OUT/$name.new" "$OUT/$name"; done
  printf '%s: kernel %s, initrd %s bytes, system %s bytes\n' "$OUT" "$version" \
    "$(stat -c %s "$OUT/initrd")" "$(stat -c %s "$OUT/system.tar.gz")"
  [ "$iso" = no ] || make_iso "$OUT" "$iso_args" "$OUT/hearth.iso"
}

main
