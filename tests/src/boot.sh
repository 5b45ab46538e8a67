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

is_first_boot=false
if mkdir "$folder/layer/booted" 2>/dev/null; then is_first_boot=true; fi

cd "$root"
mkdir run/old
pivot_root . run/old
umount -l /run/old

# Files are changed only now: before pivot_root, a symbolic link could lead out of the overlay to the host's own files.
if $is_first_boot; then
  for target in basic graphical local-fs multi-user paths sockets sysinit timers; do
    rm -rf "/etc/systemd/system/$target.target.wants" "/usr/lib/systemd/system/$target.target.wants"
  done
  mkdir -p /etc/systemd/system/multi-user.target.wants
  ln -s /usr/lib/systemd/system/systemd-journald.service /etc/systemd/system/multi-user.target.wants/
  : >/etc/fstab
  : >/etc/machine-id
  # The host may run a Hearth of its own.
  rm -rf /var/lib/hearth /etc/hearth /usr/local/lib/hearth /root/.config/hearth /root/.local/share/hearth
  rm -rf /etc/systemd/system/hearth* /usr/lib/systemd/system/hearth*
  # A watchdog in /dev is the real machine's.
  printf '[Manager]\nRebootWatchdogSec=0\n' >/etc/systemd/system.conf
fi

: >/mnt/init-started
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=multi-user.target --log-level=notice
