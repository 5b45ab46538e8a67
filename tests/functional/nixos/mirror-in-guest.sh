#!/usr/bin/env bash
# Runs nix/netboot/install.sh for a mirror with a data disk, with the real udev, mdadm, LVM and disko script. nixos-install, Kindling and the
# reboot are stand-ins: mirror-in-guest.sh CHECKOUT PARTITION-SCRIPT
set -Eeuo pipefail
trap 'echo "FAILED in line $LINENO"' ERR
checkout=$1 partition=$2
disks=/dev/disk/by-serial
export HOME=/root PATH=/run/bin:$PATH
mkdir -p /run/bin /run/farm /run/udev/rules.d /run/net/eth0 /mnt
modprobe -a raid1 dm-mod

cp "$checkout/nix/modules/disks.rules" /run/udev/rules.d/99-local.rules
echo 'AUTO -all' >/etc/mdadm/mdadm.conf
/lib/systemd/systemd-udevd --daemon --resolve-names=never
udevadm trigger --subsystem-match=block
udevadm settle

program() { printf '#!/bin/bash\n%s\n' "$2" >"$1" && chmod +x "$1"; }
program /run/bin/systemctl 'exit 0'
program /run/bin/nixos-install 'findmnt --submounts --raw --noheadings --output TARGET,SOURCE /mnt >/run/mounted && echo key >/mnt/var/lib/hearth/key'
# shellcheck disable=SC2016
program /run/bin/hearth-kindling '[ "$1" != greet ] || { head -n 1 /run/orders && sed -i 1d /run/orders; }'
program /run/farm/partition "$(cat "$partition")"
mkdir -p /run/system /etc/nix
echo 'build-users-group =' >/etc/nix/nix.conf
bash "$checkout/tests/functional/nixos/publish-system.sh" /run/system /run/farm /run/cache
echo "52:54:00:90:00:0c beta first /run/farm second data" >/run/machines
echo 52:54:00:90:00:0c >/run/net/eth0/address

cp "$checkout/nix/netboot/closure-digest.sh" /run/bin/hearth-closure-digest
chmod +x /run/bin/hearth-closure-digest
echo hearth.cache=file:///run/cache >/run/cmdline
export HEARTH_COMMAND_LINE=/run/cmdline

install() {
  printf '%s\n' "$@" >/run/orders
  HEARTH_MACHINES=/run/machines HEARTH_NET=/run/net HEARTH_PAUSE=0 HEARTH_KINDLING_STATE=$(mktemp -d) bash "$checkout/nix/netboot/install.sh"
}
writes() { awk '{print $7}' "/sys/class/block/$(basename "$(realpath $disks/older)")/stat"; }

# An active volume group that spans the data disk and a disk that is not in the inventory.
vgcreate --yes older $disks/older $disks/data
lvcreate --yes --zero n --extents 100%FREE --name volume older
sync
older=$(writes)

if install alone; then false; fi
install 'install beta first wipe'
cat /run/mounted
grep -q '^/mnt /dev/md' /run/mounted
[ "$(grep -c -E '^/mnt/(boot|boot-mirror|var/lib/hearth) ' /run/mounted)" = 3 ]
grep -q -F '[UU]' /proc/mdstat
echo "ok: installed"

install 'erase first' leave
[ "$(writes)" = "$older" ]
echo "ok: erased, and the older disk was never written to"
