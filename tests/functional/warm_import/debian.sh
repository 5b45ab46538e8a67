#!/usr/bin/env bash
# Makes a cloud image into a system with /boot on its second disk, in the current directory: debian.sh IMAGE
# GRUB starts from root.qcow2 and loads the kernel from boot.raw. The system configures the NIC ens3 by its name, and keeps
# appending numbers to a file on each disk.
set -euo pipefail
qemu-img convert "$1" root.raw
root="root.raw?offset=$((65 << 20))"

mkdir -p boot/grub
mcopy -i root.raw@@1M ::kernel ::initrd boot/
mdel -i root.raw@@1M ::kernel ::initrd
printf '%s\n' 'linux /kernel root=LABEL=root ro console=ttyS0 cloud-init=disabled' 'initrd /initrd' boot >boot/grub/grub.cfg
mke2fs -q -t ext4 -L boot -d boot boot.raw 128M
grub-mkimage -O i386-pc -p '(hd1)/grub' -o core.img biosdisk ext2 linux normal
dd if=/usr/lib/grub/i386-pc/boot.img of=root.raw bs=440 count=1 conv=notrunc status=none
dd if=core.img of=root.raw bs=512 seek=1 conv=notrunc status=none

debugfs -R 'cat /etc/fstab' "$root" >fstab
echo 'LABEL=boot /boot ext4 defaults 0 2' >>fstab
printf '%s\n' '[Match]' 'Name=ens3' '[Network]' 'DHCP=yes' >lan.network
cat >writer <<'END'
n=$(cat /var/records 2>/dev/null | wc -l)
while n=$((n + 1)); do
  echo $n | tee -a /var/records >>/boot/records
  dd if=/dev/urandom of=/var/noise bs=4k count=4 seek=$((n * 37 % 2048)) conv=notrunc status=none
  sync
  echo "synced<$n>" >/dev/ttyS0
  sleep 0.2
done
END
printf '%s\n' '[Unit]' 'RequiresMountsFor=/boot' '[Service]' 'ExecStart=/bin/sh /etc/writer' >writer.service
debugfs -w "$root" <<'END'
cd /etc
rm fstab
write fstab fstab
write writer writer
cd /etc/systemd/network
write lan.network lan.network
cd /etc/systemd/system
write writer.service writer.service
cd multi-user.target.wants
symlink writer.service ../writer.service
symlink systemd-networkd.service /lib/systemd/system/systemd-networkd.service
END
qemu-img convert -O qcow2 root.raw root.qcow2
rm root.raw
