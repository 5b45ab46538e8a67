#!/usr/bin/env bash
# Makes a cloud image look installed, in the current directory: debian.sh IMAGE MAC
# It boots only by an entry in vars.fd, mounts data.raw by its serial number, and configures its NIC by its MAC address.
set -euo pipefail
qemu-img convert "$1" root.raw
root="root.raw?offset=$((65 << 20))"
debugfs -R 'cat /etc/fstab' "$root" >fstab
echo '/dev/disk/by-id/virtio-data1 /srv ext4 defaults 0 0' >>fstab
echo "network: {version: 2, ethernets: {lan: {match: {macaddress: '$2'}, dhcp4: true}}}" >lan.yaml
printf '%s\n' 'cd /etc' 'rm fstab' 'write fstab fstab' 'cd netplan' 'write lan.yaml lan.yaml' | debugfs -w "$root"
mkdir data
echo kept >data/file
mke2fs -q -t ext4 -d data data.raw 16M

# OVMF's shell writes the entry, in the short form that efibootmgr writes too. Its `-opt` rejects position 0.
printf '%s\0' 'initrd=\initrd root=LABEL=root ro console=ttyS0' | iconv -t UTF-16LE >options
printf '%s\r\n' 'fs0:' 'bcfg boot addp 1 fs0:\kernel debian' 'bcfg boot -opt 1 fs0:\options' 'reset -s' >startup.nsh
printf 'disk' | dd of=root.raw bs=1 seek=440 conv=notrunc
mcopy -i root.raw@@1M options startup.nsh ::
cp /usr/share/OVMF/OVMF_VARS_4M.fd vars.fd
timeout 300 qemu-system-x86_64 -machine q35 -m 256 -nodefaults -display none -serial stdio -drive file=root.raw,format=raw,if=virtio \
  -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd -drive if=pflash,format=raw,file=vars.fd </dev/null
mdel -i root.raw@@1M ::startup.nsh
qemu-img create -q -f qcow2 -F raw -b root.raw root.qcow2
