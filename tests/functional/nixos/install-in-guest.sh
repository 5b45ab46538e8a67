#!/usr/bin/env bash
# Runs nix/netboot/install.sh in a guest with the real udev, disko script, nixos-install and Nix. Only the system that is installed,
# Kindling and the reboot are stand-ins: install-in-guest.sh CHECKOUT NIXPKGS PARTITION-SCRIPT
set -Eeuo pipefail
trap 'echo "FAILED in line $LINENO"' ERR
checkout=$1 nixpkgs=$2 partition=$3
target=/dev/disk/by-serial/hearth-node01
export HOME=/root PATH=/run/bin:$PATH
mkdir -p /run/bin /run/udev/rules.d /run/net/eth0 /etc/nix /mnt

cp "$checkout/nix/modules/disks.rules" /run/udev/rules.d/99-local.rules
/lib/systemd/systemd-udevd --daemon --resolve-names=never
udevadm trigger --subsystem-match=block
udevadm settle

program() { printf '#!/bin/bash\n%s\n' "$2" >"$1" && chmod +x "$1"; }
for name in nixos-install nixos-enter; do
  program "/run/bin/$name" "$(sed 's|@path@|/run/bin|' "$nixpkgs/pkgs/by-name/ni/$name/$name.sh")"
done
program /run/bin/systemctl 'exit 0'
# shellcheck disable=SC2016
program /run/bin/hearth-kindling '[ "$1" != greet ] || { head -n 1 /run/orders && sed -i 1d /run/orders; }'

printf 'build-users-group =\nsubstituters =\n' >/etc/nix/nix.conf
profile=/nix/var/nix/profiles/system
mkdir -p /run/system/{bin,sw/bin} /run/farm
cp /run/busybox /run/system/sw/bin/
for name in sh ln mkdir touch; do ln -s busybox "/run/system/sw/bin/$name"; done
script() { printf '#!%s/sw/bin/sh\nexport PATH=%s/sw/bin\n%s\n' $profile $profile "$2" >"/run/system/$1" && chmod +x "/run/system/$1"; }
script activate "mkdir -p /run && ln -sfn $profile /run/current-system"
script bin/switch-to-configuration 'touch /boot/installed'
# shellcheck disable=SC2016
script sw/bin/bash 'exec sh -c "mount() { :; }; umount() { :; }; $2"'
bash "$checkout/tests/functional/nixos/publish-system.sh" /run/system /run/farm /run/cache
program /run/farm/partition "$(cat "$partition")"
echo "52:54:00:90:00:01 node01 hearth-node01 /run/farm" >/run/machines
echo 52:54:00:90:00:01 >/run/net/eth0/address

cp "$checkout/nix/netboot/closure-digest.sh" /run/bin/hearth-closure-digest
chmod +x /run/bin/hearth-closure-digest
echo hearth.cache=file:///run/cache >/run/cmdline
export HEARTH_COMMAND_LINE=/run/cmdline

install() {
  printf '%s\n' "$@" >/run/orders
  HEARTH_MACHINES=/run/machines HEARTH_NET=/run/net HEARTH_PAUSE=0 HEARTH_KINDLING_STATE=$(mktemp -d) bash "$checkout/nix/netboot/install.sh"
}
writes() { awk '{print $5, $7}' /sys/block/vdb/stat; }

# Another machine's installation, with the same partition labels.
sed s/hearth-node01/older/g "$partition" | bash >/run/older.log 2>&1 || { tail /run/older.log && false; }
umount --recursive /mnt
sync
older=$(writes)

install alone
mount "$target-part2" /mnt
mount "$target-part1" /mnt/boot
[ -e /mnt/boot/installed ]
[ -x "/mnt$(readlink "/mnt$profile-1-link")/activate" ]
echo old-seal-key >/mnt/seal.key
umount --recursive /mnt
echo "ok: installed"

if install alone; then false; fi
# Only the partition table is gone, so the disk looks blank.
wipefs --quiet --all "$target"
install alone
mount "$target-part2" /mnt
[ ! -e /mnt/seal.key ]
echo new-seal-key >/mnt/seal.key
umount /mnt
echo "ok: reinstalled without the old files"

install 'erase hearth-node01' leave
[ "$(writes)" = "$older" ]
echo "ok: erased, and the older disk was never written to"
