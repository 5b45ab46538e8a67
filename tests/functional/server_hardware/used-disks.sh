#!/usr/bin/env bash
# Runs in a guest, and leaves on four disks what earlier systems would: used-disks.sh OLDER MEMBER PV WHOLE
# OLDER and MEMBER get a mirrored installation with Hearth's labels, and LVM on a second array. PV becomes an LVM physical volume, and WHOLE
# a RAID member with its superblock at the end.
set -euo pipefail
older=$1 member=$2 pv=$3 whole=$4
export MDADM_NO_UDEV=1 DM_DISABLE_UDEV=1
modprobe -a raid1 dm-mod
for disk in "$older" "$member"; do
  sgdisk -n 1:0:+512M -t 1:ef00 -c 1:hearth-boot -n 2:0:+256M -t 2:fd00 -c 2:hearth -n 3:0:+64M -t 3:fd00 "$disk"
  mkfs.fat -F 32 -n HEARTH "${disk}1"
done
mirror() { mdadm --create --run --level=1 --raid-devices=2 --assume-clean --homehost=any "$@"; }
mirror /dev/md10 --metadata=1.2 --name=hearth "${older}2" "${member}2"
mkfs.ext4 -q -L hearth /dev/md10
mirror /dev/md11 --metadata=1.2 "${older}3" "${member}3"
mirror /dev/md12 --metadata=1.0 "$whole" missing
vgcreate --yes --config 'devices { obtain_device_list_from_udev = 0 }' older /dev/md11 "$pv"
mdadm --stop /dev/md10 /dev/md11 /dev/md12
sync
echo "ok: the disks are used"
