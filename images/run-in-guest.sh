#!/usr/bin/env bash
# Runs a program as root under Debian's kernel in an emulated machine, and prints the console: run-in-guest.sh PROGRAM [WORD...]
# The guest sees this machine's files, and its changes to them are discarded. It has cgroup v2, a software watchdog, the kernel's modules,
# and $TMPDIR on a virtio disk.
#   HEARTH_GUEST_DEVICES  further arguments for QEMU
#   HEARTH_GUEST_DISK     the size of that disk (default: 64M)
#   HEARTH_GUEST_INPUT    the file that the console reads (default: /dev/null)
#   HEARTH_GUEST_KERNEL   a directory that keeps the downloaded kernel for a later run. Without PROGRAM, it is only filled.
set -euo pipefail

export LC_ALL=C
# shellcheck source=images/debian.sh
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

TMP=$(mktemp -d)
trap 'rm -rf "$TMP"' EXIT
root=$TMP/root
kernel=${HEARTH_GUEST_KERNEL:-$TMP}/pkg
if [ ! -d "$kernel" ]; then
  use_image_suite main
  package=$(kernel_package linux-image-amd64)
  fetch "$TMP/unpacked" "$package" busybox-static
  rm -r "$TMP"/unpacked/lib/modules/*/kernel/{sound,drivers/{gpu,media,net/{ethernet,wireless}}}
  "$TMP/unpacked/bin/busybox" depmod -b "$TMP/unpacked" "${package#linux-image-}"
  mv "$TMP/unpacked" "$kernel"
fi
[ $# -gt 0 ] || exit 0
version=$(ls "$kernel/lib/modules")
modules=$kernel/lib/modules/$version

mkdir -p "$root"/{bin,host,scratch,new,modules}
cp "$kernel/bin/busybox" "$root/bin/"
number=10
for module in $(modules_in_order "$modules" virtio_pci virtio_blk 9pnet_virtio 9p overlay crc32c_generic ext4 vfat nls_cp437 nls_ascii nvme softdog tun); do
  cp "$modules/$module" "$root/modules/$((number++)).ko"
done
cat >"$root/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in /modules/*; do insmod \$module; done
mount -t 9p -o trans=virtio,version=9p2000.L,cache=loose,msize=524288,ro host /host
mount -t tmpfs scratch /scratch
mkdir /scratch/upper /scratch/work
mount -t overlay -o lowerdir=/host,upperdir=/scratch/upper,workdir=/scratch/work root /new
mount -t proc proc /new/proc
mount -t sysfs sys /new/sys
mount -t devtmpfs dev /new/dev
mount -t tmpfs run /new/run
mount -t cgroup2 cgroup /new/sys/fs/cgroup
mkdir /new/run/disk
mount -t ext4 /new/dev/vda /new/run/disk
ln -s /proc/self/fd /new/dev/fd
ln -s /proc/self/fd/0 /new/dev/stdin
cp /run-program /bin/busybox /new/run/
mkdir -p /new/usr/lib/modules/$version
mount --bind /new$modules /new/usr/lib/modules/$version
# kmod's modprobe cannot read the index that busybox's depmod writes.
rm -f /new/usr/sbin/modprobe
cp /bin/busybox /new/usr/sbin/modprobe
exec switch_root /new /bin/bash /run/run-program
INIT
echo "PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run/disk HEARTH_TEST_GUEST=1 ${*@Q}; /run/busybox reboot -f" >"$root/run-program"
chmod +x "$root/init"
(cd "$root" && find . | cpio --quiet -o -H newc -R 0:0) >"$TMP/initrd"
mke2fs -q -t ext4 "$TMP/disk" "${HEARTH_GUEST_DISK:-64M}"

read -r -a devices <<<"${HEARTH_GUEST_DEVICES:-}"
timeout 1800 qemu-system-x86_64 -machine q35 -accel tcg,thread=single -cpu qemu64 -m 1G -nodefaults -display none -serial stdio -no-reboot \
  -kernel "$kernel/boot/vmlinuz-$version" -initrd "$TMP/initrd" -append 'console=ttyS0 quiet panic=1 mitigations=off' \
  -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap -device virtio-rng-pci \
  -drive "file=$TMP/disk,format=raw,if=none,id=scratch" -device virtio-blk-pci,drive=scratch "${devices[@]}" <"${HEARTH_GUEST_INPUT:-/dev/null}"
