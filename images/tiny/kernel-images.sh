# Part of build.sh: packs the kernel images for the hypervisors that have no firmware (docs/guides/containers.md).
# shellcheck shell=bash

# shellcheck disable=SC2034
readonly MKE2FS_PACKAGES=(e2fsprogs libext2fs2 libcom-err2 libblkid1 libuuid1)
readonly MKE2FS_LIBRARIES=(libc.so.6 libext2fs.so.2 libe2p.so.2 libcom_err.so.2 libblkid.so.1 libuuid.so.1)
# What a container's command needs, and what its init loads while the command already runs.
readonly CONTAINER_MODULES=(virtio_pci virtio_mmio virtio_blk virtio_net squashfs overlay)
readonly LATE_CONTAINER_MODULES=(button evdev virtio_console vmw_vsock_virtio_transport virtio-rng pvpanic-pci)
readonly DIRECT_BOOT_ARGS='quiet random.trust_cpu=on net.ifnames=0 no_timer_check noreplace-smp cryptomgr.notests'

pack_kernel_image() { # initrd, kernel arguments, file
  local members=$TMP/kernel-image
  mkdir -p "$members" "$(dirname "$3")"
  cp "$TMP/boot/kernel" "$members/kernel"
  cp "$1" "$members/initrd"
  echo "$2" >"$members/cmdline"
  tar --format=ustar --owner=0 --group=0 --mode=644 --mtime="@$SOURCE_DATE_EPOCH" -C "$members" -cf "$3.part" kernel initrd cmdline
  mv "$3.part" "$3"
}

# The initrd has no init, because the node appends its own. It is not compressed, which saves the guest that time.
make_container_initrd() { # kernel version, file
  local root=$TMP/container-root base=$TMP/pkg/lib/modules/$1 module library
  mkdir -p "$root"/{etc,sbin,lib/modules,lib64}
  modules_in_order "$base" "${CONTAINER_MODULES[@]}" >"$TMP/early"
  modules_in_order "$base" "${LATE_CONTAINER_MODULES[@]}" | grep -vxFf "$TMP/early" >"$TMP/late"
  cat "$TMP/early" "$TMP/late" | while read -r module; do cp "$base/$module" "$root/lib/modules/"; done
  sed 's|.*/||' "$TMP/early" >"$root/lib/modules/order"
  sed 's|.*/||' "$TMP/late" >"$root/lib/modules/order.late"
  cp "$TMP/pkg/sbin/mke2fs" "$root/sbin/"
  cp "$TMP/pkg/etc/mke2fs.conf" "$root/etc/"
  # mke2fs refuses to run without a table of mounts.
  : >"$root/etc/mtab"
  for library in "${MKE2FS_LIBRARIES[@]}"; do
    cp -L "$(find "$TMP/pkg" -name "$library" | head -n 1)" "$root/lib/$library" || die "no \`$library\` in the packages"
  done
  cp -L "$TMP/root/lib64/ld-linux-x86-64.so.2" "$root/lib64/"
  pack "$root" "$2.gz"
  gunzip "$2.gz"
}

make_kernel_images() { # kernel version, directory
  pack_kernel_image "$TMP/boot/initrd" "$DIRECT_BOOT_ARGS mitigations=off" "$2/tiny-kernel.tar"
  make_container_initrd "$1" "$TMP/container-initrd"
  pack_kernel_image "$TMP/container-initrd" "$DIRECT_BOOT_ARGS" "$2/microvm-kernel.tar"
}
