#!/bin/sh
# Becomes the init of a machine that consists of this machine's files: boot.sh FOLDER, in namespaces of its own. What is
# changed there is kept in FOLDER/layer; FOLDER/share is its /mnt. Nothing is started but journald and what is asked for.
set -eu
folder=$1
# FOLDER/base, if it exists, takes the place of this machine's files.
base=$(realpath -eq "$folder/base") || base=/
root=$folder/root
mount --make-rprivate /
mkdir -p "$folder/layer/changes" "$folder/layer/work" "$folder/share" "$root"
mount -t overlay -o "lowerdir=$base,upperdir=$folder/layer/changes,workdir=$folder/layer/work" overlay "$root"

mount -t proc proc "$root/proc"
# The kernel's settings belong to the real machine, but for those of this network.
mount --bind "$root/proc/sys" "$root/proc/sys"
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount --rbind /dev "$root/dev"
mount -t tmpfs tmpfs "$root/run"
mount --bind "$folder/share" "$root/mnt"

if mkdir "$folder/layer/booted" 2>/dev/null; then
  for target in basic graphical local-fs multi-user paths sockets sysinit timers; do
    rm -rf "$root/etc/systemd/system/$target.target.wants" "$root/usr/lib/systemd/system/$target.target.wants"
  done
  mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
  ln -s /usr/lib/systemd/system/systemd-journald.service "$root/etc/systemd/system/multi-user.target.wants/"
  : >"$root/etc/fstab"
  : >"$root/etc/machine-id"
  rm -rf "$root/var/lib/hearth" "$root/etc/hearth"
  rm -f "$root"/etc/systemd/system/hearth*.service
  # A watchdog in /dev is the real machine's.
  printf '[Manager]\nRebootWatchdogSec=0\n' >"$root/etc/systemd/system.conf"
fi

cd "$root"
mkdir run/old
pivot_root . run/old
umount -l /run/old
: >/mnt/init-started
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=multi-user.target --log-level=notice
