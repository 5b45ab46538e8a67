#!/usr/bin/env bash
# Runs a program as root under Debian's kernel in an emulated machine, and prints the console: run-in-guest.sh PROGRAM [WORD...]
# The guest has cgroup v2, a software watchdog, and $TMPDIR on a virtio disk.
set -euo pipefail

export SOURCE_DATE_EPOCH=1700000000 LC_ALL=C
# shellcheck source=images/debian.sh
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

program=$1
shift
TMP=$(mktemp -d)
trap 'rm -rf "$TMP"' EXIT
root=$TMP/root
package=$(kernel_package linux-image-cloud-amd64)
version=${package#linux-image-}
fetch "$TMP/pkg" "$package" busybox-static
"$TMP/pkg/bin/busybox" depmod -b "$TMP/pkg" "$version"

mkdir -p "$root"/{bin,dev,proc,sys,mnt,modules}
cp "$TMP/pkg/bin/busybox" "$root/bin/"
cp "$program" "$root/program"
ldd "$program" | grep -o '/[^ ]*' | xargs cp --dereference --parents --target-directory "$root"
number=10
for module in $(modules_in_order "$TMP/pkg/lib/modules/$version" virtio_pci virtio_blk softdog); do
  cp "$TMP/pkg/lib/modules/$version/$module" "$root/modules/$((number++)).ko"
done
cat >"$root/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /sys/fs/cgroup
for module in /modules/*; do insmod \$module; done
mount -t ext4 /dev/vda /mnt
PATH=/bin TMPDIR=/mnt HEARTH_TEST_GUEST=1 /program ${*@Q}
reboot -f
INIT
chmod +x "$root/init"
(cd "$root" && find . | cpio --quiet -o -H newc -R 0:0) >"$TMP/initrd"
mke2fs -q -t ext4 "$TMP/disk" 64M

timeout 900 qemu-system-x86_64 -machine q35 -accel tcg -cpu max -m 1G -nodefaults -display none -serial stdio -no-reboot \
  -kernel "$TMP/pkg/boot/vmlinuz-$version" -initrd "$TMP/initrd" -append 'console=ttyS0 quiet panic=1 mitigations=off' \
  -drive "file=$TMP/disk,format=raw,if=virtio" </dev/null
