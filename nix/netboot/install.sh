#!/usr/bin/env bash
# Installs NixOS on the machine that has started this image from the network or from a medium: the system that the cluster's inventory has
# for it, on the disks that the inventory names, and on no other.
#
# Where Kindling has started it, people approve it there (`hearth metal approve`), and it says there how far it is. Without
# Kindling the inventory alone decides; then a disk that holds something is kept, unless `hearth.wipe=NODE` stands on the
# kernel's command line.
#
# The system comes from a Nix binary cache. Everything that can be checked is checked before the first write to a disk.
set -euo pipefail

# One line for each machine: MAC NODE DISK SYSTEM [DISK...]. DISK is a serial number or a path. The directory SYSTEM has:
#   toplevel     the system's store path
#   digest       what hearth-closure-digest prints for it
#   firmware     what its boot loader needs: uefi, bios or any
#   boot-disks   how many of the first disks hold the system
#   partition    the script that makes its partitions
machines=${HEARTH_MACHINES:-/etc/hearth/machines}
command_line=${HEARTH_COMMAND_LINE:-/proc/cmdline}
by_serial=${HEARTH_DISKS:-/dev/disk/by-serial}
net=${HEARTH_NET:-/sys/class/net}
efi=${HEARTH_EFI:-/sys/firmware/efi}
target=${HEARTH_TARGET:-/mnt}
# Exists once this boot has written to the disk, so that a failed attempt can be repeated.
begun=${HEARTH_KINDLING_STATE:-/run/hearth}/begun

# The EFI system partition of lib/disk.nix.
boot_partition_bytes=$((1 << 30))
# Nix would remember a file that the cache lacks for an hour, and one that it has for a month.
export NIX_CONFIG="experimental-features = nix-command
narinfo-cache-negative-ttl = 0
narinfo-cache-positive-ttl = 0"

say() { echo "hearth: $*" >&2; }

# Prints the last value of a key on the kernel's command line.
value() { tr ' ' '\n' <"$command_line" | sed -n "s/^$1=//p" | tail -n 1; }

# Prints the URL of the binary cache, or nothing. Kindling and the ISO image name it; otherwise it is beside iPXE's script.
cache_url() {
  local url script
  url=$(value hearth.cache)
  script=$(value hearth.script)
  if [ -z "$url" ] && [[ $script =~ ^https?:// ]]; then url=${script%/*}/cache; fi
  echo "$url"
}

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
  [ ! -e "$begun" ] || return 0
  case "$order" in
  alone) grep --quiet --line-regexp --fixed-strings "hearth.wipe=$node" < <(tr ' ' '\n' <"$command_line") ;;
  *) [ "$order" = "install $node ${serials[0]} wipe" ] ;;
  esac
}

can_boot() {
  local needed actual=bios
  needed=$(cat "$system/firmware") || return 1
  [ ! -d "$efi" ] || actual=uefi
  if [ "$needed" != any ] && [ "$needed" != "$actual" ]; then
    echo "this machine has booted with ${actual^^}, but the system of $node needs ${needed^^}; $outcome." \
      "Change the boot mode in the machine's firmware setup"
    return 1
  fi
  if [ "$needed" = uefi ] && [ -z "$(ls "$efi/efivars" 2>/dev/null)" ]; then
    echo "the firmware offers no EFI variables, so no boot entry can be added; $outcome." \
      "Remove efi=noruntime from the kernel command line, or update the firmware"
    return 1
  fi
}

# Whether a store has the system with the hashes that this image was built with.
has_system() {
  local digest
  digest=$(hearth-closure-digest "$1" "$toplevel") && [ "$digest" = "$(cat "$system/digest")" ]
}

# Reads the whole system once without keeping it, because it need not fit into memory.
verify() {
  local advice="Copy the result of \`nix build ./nix#netboot\` again, publish or serve it, and boot this machine from it"
  can_boot || return 1
  if [ -z "$cache" ]; then
    echo "the URL of the binary cache is unknown; $outcome. Add hearth.cache=URL to the kernel command line"
    return 1
  fi
  if ! has_system "$cache"; then
    echo "$cache is unreachable, or lacks the system that this installer was built for; $outcome. $advice"
    return 1
  fi
  if ! nix store verify --store "$cache" --recursive --no-trust "$toplevel"; then
    echo "files of the system in $cache are damaged or missing; $outcome. $advice"
    return 1
  fi
}

is_unique() {
  if [ ! -b "$disk" ]; then
    echo "there is no disk $serial; $outcome; available disks: $(cd "$by_serial" && echo *)"
    return 1
  fi
  if [ "$(lsblk --nodeps --noheadings --output SERIAL | grep --count --line-regexp --fixed-strings -e "$serial")" -gt 1 ]; then
    echo "several disks have the serial number $serial; $outcome. Set \`disk\` in the inventory to a link in /dev/disk/by-id"
    return 1
  fi
}

is_ours() {
  is_unique || return 1
  if [ -n "$(wipefs --no-act --noheadings "$disk")" ] && ! may_wipe; then
    echo "disk $serial is not empty; $outcome. To overwrite it, add hearth.wipe=$node to the kernel command" \
      "line; with Kindling, \`hearth metal wipe\` and then \`hearth metal approve --wipe\`"
    return 1
  fi
  if [ "$(blockdev --getro "$disk")" = 1 ]; then
    echo "disk $serial is read-only; $outcome"
    return 1
  fi
}

has_room() {
  local serial size system_bytes needed
  read -r _ system_bytes < <(nix path-info --store "$cache" --closure-size "$toplevel") || return 1
  needed=$((system_bytes + boot_partition_bytes))
  for serial in "${serials[@]:0:$(cat "$system/boot-disks")}"; do
    size=$(blockdev --getsize64 "$(path_of "$serial")") || return 1
    if [ "$size" -lt "$needed" ]; then
      echo "disk $serial has $((size >> 20)) MiB, but the system needs over $((needed >> 20)) MiB; $outcome"
      return 1
    fi
  done
}

check_disks() { each_disk is_ours && has_room; }

# Runs a function with `serial` and `disk` set to each of the machine's disks, and fails if any run does.
each_disk() {
  local serial disk status=0
  for serial in "${serials[@]}"; do
    disk=$(path_of "$serial")
    "$1" || status=1
  done
  return $status
}

path_of() {
  case "$1" in
  /*) echo "$1" ;;
  *) echo "$by_serial/$1" ;;
  esac
}

# Stops the arrays and logical volumes on the disk, innermost first, without changing their metadata.
release() {
  local device kind
  while read -r device kind; do
    case "$kind" in
    raid* | md | linear) mdadm --stop "$device" ;;
    lvm | crypt | dm) dmsetup remove --retry "$device" ;;
    esac
  done < <(lsblk --noheadings --raw --paths --output NAME,TYPE "$disk" | tac)
  return 0
}

# disko would remove an old volume group from all its disks, also from those that are not ours.
clear_signatures() {
  release
  lsblk --noheadings --raw --paths --output NAME "$disk" | tac | xargs --no-run-if-empty wipefs --all --force || return 1
  udevadm settle || true
}

# Zeroes the whole disk. A discard alone does not promise that, so it is only the fast way where the disk guarantees zeros.
erase() {
  is_unique && release &&
    { fallocate --punch-hole --offset 0 --length "$(blockdev --getsize64 "$disk")" "$disk" || blkdiscard --force --zeroout "$disk"; } &&
    sync "$disk" && { blockdev --rereadpt "$disk" || true; }
}

# disko keeps a file system that it finds in a new partition, and wipes only partitions that exist. So the first run
# creates them, and the second wipes what they uncovered.
partition() {
  mkdir -p "$(dirname "$begun")" && touch "$begun" || return 1
  # Of an attempt that failed.
  ! mountpoint --quiet "$target" || umount --recursive "$target"
  each_disk clear_signatures && { "$system/partition" || true; } && "$system/partition"
}

# The cache has no signatures. Nix checks each path against its hash, and the digest covers those hashes.
copy() {
  nix copy --no-check-sigs --from "$cache" --to "$target" "$toplevel" || return 1
  if ! has_system "$target"; then
    echo "the system in $cache has changed during the installation"
    return 1
  fi
  nixos-install --root "$target" --system "$toplevel" --no-root-passwd --no-channel-copy
}

configure() {
  mkdir -p "$target/etc/hearth" &&
    hearth-kindling token "$target/etc/hearth/token"
}

own=$(own_line)
read -r _ node serial system others <<<"$own"
read -r -a serials <<<"$serial $others"
disk=$(path_of "$serial")
toplevel=$(cat "$system/toplevel")
cache=$(cache_url)
# Kindling knows the disk by the inventory's name for it.
export HEARTH_DISK=$disk HEARTH_DISK_NAME=$serial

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
    outcome="it was not erased"
    step erase each_disk erase
    rm -f "$begun"
    ;;
  *)
    say "the approval (\`$order\`) differs from the inventory (\`install $node $serial\`); correct one of them"
    ;;
  esac
  sleep "${HEARTH_PAUSE:-5}"
done

# What a failed check says about the disks.
outcome="nothing was written"
[ ! -e "$begun" ] || outcome="an earlier attempt has already begun to overwrite the disks"

step verify verify
step disk check_disks
step partition partition
step copy copy
step configure configure
step finish umount --recursive "$target"
systemctl reboot
