#!/usr/bin/env bash
# Installs NixOS on the machine that has started this image from the network: the system that the cluster's inventory has
# for it, on the disk that the inventory names, and on no other.
#
# Where Kindling has started it, people approve it there (`hearth metal approve`), and it says there how far it is. Without
# Kindling the inventory alone decides; then a disk that holds something is kept, unless `hearth.wipe=NODE` stands on the
# kernel's command line.
set -euo pipefail

# One line for each machine: MAC NODE SERIAL SYSTEM, where SYSTEM has the script that makes its partitions.
machines=${HEARTH_MACHINES:-/etc/hearth/machines}
command_line=${HEARTH_COMMAND_LINE:-/proc/cmdline}
by_serial=${HEARTH_DISKS:-/dev/disk/by-serial}
net=${HEARTH_NET:-/sys/class/net}
target=${HEARTH_TARGET:-/mnt}

say() { echo "hearth: $*" >&2; }

own_line() {
  local address
  for address in "$net"/*/address; do
    grep --ignore-case "^$(cat "$address") " "$machines" && return
  done
  say "none of this machine's network cards is in the inventory; it has: $(cat "$net"/*/address | paste -sd ' ')"
  return 1
}

# Runs a step of the work and says what becomes of it.
step() {
  local name=$1 log
  shift
  log=$(mktemp)
  say "$name"
  hearth-kindling report "$name" begun </dev/null
  if "$@" >"$log" 2>&1 </dev/null; then
    hearth-kindling report "$name" "done" <"$log"
    rm "$log"
  else
    cat "$log" >&2
    hearth-kindling report "$name" failed <"$log" || true
    rm "$log"
    say "$name failed; retrying"
    exit 1
  fi
}

# Whether somebody has said that what the disk holds may go.
may_wipe() {
  case "$order" in
  alone) grep --quiet --line-regexp --fixed-strings "hearth.wipe=$node" < <(tr ' ' '\n' <"$command_line") ;;
  *) [ "$order" = "install $node $serial wipe" ] ;;
  esac
}

is_ours() {
  if [ ! -b "$disk" ]; then
    echo "there is no disk with the serial number $serial; nothing was written; available disks: $(cd "$by_serial" && echo *)"
    return 1
  fi
  if [ -n "$(wipefs --no-act --noheadings "$disk")" ] && ! may_wipe; then
    echo "disk $serial is not empty; nothing was written. To overwrite it, add hearth.wipe=$node to the kernel command" \
      "line; with Kindling, \`hearth metal wipe\` and then \`hearth metal approve --wipe\`"
    return 1
  fi
}

copy() { nixos-install --root "$target" --system "$system/toplevel" --no-root-passwd --no-channel-copy; }

configure() {
  mkdir -p "$target/etc/hearth" &&
    hearth-kindling token "$target/etc/hearth/token"
}

own=$(own_line)
read -r _ node serial system <<<"$own"
disk=$by_serial/$serial

while :; do
  order=$(hearth-kindling greet)
  case "$order" in
  alone | "install $node $serial" | "install $node $serial wipe") break ;;
  wait) say "this is $node; waiting for \`hearth metal approve\`" ;;
  leave)
    say "already installed; booting from the local disk"
    systemctl reboot
    exit 0
    ;;
  "erase $serial")
    step erase wipefs --all "$disk"
    ;;
  *)
    say "the approval (\`$order\`) differs from the inventory (\`install $node $serial\`); correct one of them"
    ;;
  esac
  sleep "${HEARTH_PAUSE:-5}"
done

step disk is_ours
step partition "$system/partition"
step copy copy
step configure configure
step finish umount --recursive "$target"
systemctl reboot
