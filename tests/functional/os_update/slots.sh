#!/usr/bin/env bash
# Takes a mirrored node from before system slots through updates: slots.sh HEARTH-OS, in an empty directory.
# Its disks are directories, and its boot loader is `boot` below.
set -Eeuo pipefail
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2; os status >&2' ERR
script=$1 a=aaaaaaaaaaaaaaaa b=bbbbbbbbbbbbbbbb
mkdir -p tools proc dev/sd{a,b}1/loader/entries sys/block/md0/md/dev-sd{a,b}2 var/lib/hearth root/.ssh image/{sbin,root/.ssh}

# The script finds nothing but these, so it cannot reach this machine's mounts or reboot it.
for applet in awk cat cp cut df find grep gzip head ln mkdir mv od paste rm rmdir sed sha256sum tail tar tee timeout touch tr; do
  ln -s "$(command -v busybox)" "tools/$applet"
done
tool() { printf '#!/bin/sh\n%s\n' "$2" >"tools/$1" && chmod +x "tools/$1"; }
tool mount "rmdir \$4 && ln -s \$3 \$4"
tool umount "rm \$1"
tool reboot 'touch run/rebooting'
tool hearth 'cat health'
tool sleep :
tool sync :
os() { HEARTH_OS_ROOT=$PWD PATH=$PWD/tools /bin/sh "$script" "$@"; }
says() { [[ $(os status) == *"$1"* ]]; }
refused() { if os "$@"; then return 1; fi; }

boot() { # disk
  local entries=dev/${1}1/loader/entries entry=hearth.conf
  if mv "$entries"/trial+{1,0-1}.conf 2>/dev/null; then entry=trial+0-1.conf; fi
  test -e "dev/${1}1$(sed -n 's/^linux //p' "$entries/$entry")"
  sed -n 's/^options /initrd=x /p' "$entries/$entry" >proc/cmdline
  rm -rf run && mkdir run && touch run/hearth-started
}

stage() { # image [, command that damages the upload]
  local file files=()
  echo "$1" | tee kernel >initrd
  tar -czf system.tar.gz -C image .
  for file in kernel initrd system.tar.gz; do files+=("$file" "$(sha256sum <$file | cut -c -64)"); done
  ${2:-}
  os stage "$1" "${files[@]}"
  until says activity=idle; do sleep 0.1; done
  test ! -e system.tar.gz
}

echo 'hearth.root=UUID=1 quiet' >proc/cmdline
echo '/dev/md0 / ext4 rw' >proc/mounts
echo '9999.0 0' >proc/uptime
echo in_sync | tee sys/block/md0/md/dev-sd{a,b}2/state
echo own | tee var/lib/hearth/disk root/.ssh/authorized_keys dev/sd{a,b}1/kernel
touch image/root/.ssh/{authorized,more}_keys

stage $a
says 'without system slots'
touch image/sbin/hearth-os
stage $a 'truncate -s 1 kernel'
says 'do not match'
refused try $a 60
stage $a
says spare=$a
test ! -e root/.ssh/more_keys
echo 1 >sys/block/md0/md/degraded
refused try $a 60
echo 0 >sys/block/md0/md/degraded

echo "a power cut during the trial"
os try $a 60
boot sda
says running=$a
refused stage $b 1 2 3 4 5 6
boot sda
says running=original
says 'lost power'

echo "a healthy trial becomes the default on both disks"
os try $a 60
boot sda
echo 'guard-a ready holds its lease' >health
os after-boot
boot sdb
test "$(cat proc/cmdline)" = "initrd=x hearth.root=UUID=1 quiet hearth.image=$a"
test "$(os status | xargs)" = "activity=idle running=$a"

echo "an unhealthy one falls back"
stage $b
for health in 'guard-a ready fenced' $'guard-a ready holds its lease\nagent-a ready not registered'; do
  os try $b 60
  boot sda
  echo "$health" >health
  os after-boot
  test -e run/rebooting
  boot sda
  os after-boot
  boot sdb
  says running=$a
  says "not healthy after 60 s: $(tail -n 1 health)"
done

echo "the next image replaces the spare one"
os try $b 60
boot sda
echo 'guard-a ready holds its lease' >health
os after-boot
says previous=$a
mkdir -p system/$a/usr/share/hearth && echo 1 >system/$a/usr/share/hearth/built
if says previous; then false; fi
stage cccccccccccccccc
test "$(echo system/*)" = "system/$b system/cccccccccccccccc"
test ! -e dev/sdb1/$a
test "$(cat var/lib/hearth/disk root/.ssh/authorized_keys | xargs)" = "own own"

echo "the installer's commands"
os unpack $a <(tar -cz -C image .)
test -e root/.ssh/more_keys
mkdir -p new/loader/entries
os make-bootable new $a health health quiet
grep -x "  APPEND quiet hearth.image=$a" new/syslinux.cfg
