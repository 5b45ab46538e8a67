#!/usr/bin/env bash
# Runs the README's commands on the bare-metal system: metal-container.sh SYSTEM.tar.gz README.sh
# Start it in an empty directory, in network, mount and PID namespaces of its own.
set -euo pipefail
[ $$ = 1 ]
mkdir system
mount --bind system system
tar -xzf "$1" -C system
# The script's own shell is all that is added.
cp /bin/bash "$2" system/root/
ip link set lo up

qemu-img convert -O vmdk -o subformat=streamOptimized system/usr/share/hearth/tiny.qcow2 disk.vmdk
certificate() { openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 "$@"; }
certificate -subj /CN=ca -keyout ca.key -out ca.crt
certificate -subj /CN=server -keyout key -out cert -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
test -s system/etc/ssl/certs/ca-certificates.crt
cat ca.crt >>system/etc/ssl/certs/ca-certificates.crt
openssl s_server -WWW -accept 127.0.0.1:4443 -cert cert -key key &

cd system
echo '127.0.0.1 localhost' >etc/hosts
mount -t proc proc proc
mount -t sysfs -o ro sys sys
mount --rbind /dev dev
pivot_root . mnt
/bin/umount -l /mnt
exec /bin/busybox env -i HOME=/root PATH=/sbin:/usr/sbin:/bin:/usr/bin HEARTH_TINY_IMAGE=/usr/share/hearth/tiny.qcow2 sh -exc '
  hearth up --nodes 1 --no-first-vm
  hearth doctor | tee /root/doctor
  /root/bash /root/readme.sh https://127.0.0.1:4443/disk.vmdk
  hearth down
  grep "all programs work" /root/doctor'
