#!/usr/bin/env bash
# Drives the scripts of nix/update in the current directory. Nix's profiles, systemd-boot, SSH and Hearth are stand-ins; boot entries
# are named as nixpkgs names them, by the hash of their contents.
# shellcheck disable=SC2016
set -euo pipefail
trap 'echo "FAILED in line $LINENO"' ERR
export SCRIPTS=$1 PATH=$PWD/bin:$PATH HEARTH_PLAN=$PWD/plan HEARTH_UPDATE_STATE=$PWD/state HEARTH_PROFILE_LINK=$PWD/system \
  HEARTH_BOOTED_SYSTEM=$PWD/booted HEARTH_BOOT_ENTRIES=$PWD/entries HEARTH_UPDATE_LIMIT=0 HEARTH_UPDATE_PAUSE=0
mkdir bin entries
program() { mkdir -p "$(dirname "$1")" && printf '#!/bin/bash\nset -e\n%s\n' "$2" >"$1" && chmod +x "$1"; }

program bin/nix-copy-closure 'echo "$2" >>copied'
program bin/ssh 'shift 8; bash -c "$*"'
program bin/hearth '[ ! -e booted/broken ]'
program bin/hearth-try-system 'exec bash "$SCRIPTS/try-system.sh" "$@"'
program bin/nix-env 'number=$4
  [ "$3" != --delete-generations ] || exec rm "system-$number-link"
  if [ "$3" = --set ]; then number=$(($(ls -d system-*-link | wc -l) + 1)) && ln -s "$4" "system-$number-link"; fi
  ln -sfn "system-$number-link" system'
program bin/bootctl 'echo "$2" >"$1"'
# An EFI variable that names no entry is ignored, and the newest generation boots.
program bin/systemctl 'chosen=$(cat set-oneshot 2>/dev/null || cat set-default) && rm -f set-oneshot
  next=$(sed "s/.*init=//; s|/init .*||" "entries/${chosen%.conf}+3.conf" 2>/dev/null || readlink -f system)
  ln -sfn "$next" booted
  echo "${next##*/}" >>boots
  [ "$(wc -l <boots)" -lt 9 ] || exit 1
  bash "$SCRIPTS/gate.sh" || true'
for name in old good bad; do
  program "$name/bin/switch-to-configuration" 'for link in system-*-link; do
    entry="options init=$(readlink "$link")/init quiet"
    echo "$entry" >"entries/nixos-$(sha256sum <<<"$entry" | cut -c 1-64)+3.conf"
  done'
done
touch bad/broken
ln -s "$PWD/old" system-1-link
ln -s system-1-link system
ln -s "$PWD/old" booted

echo "node01 192.0.2.1 $PWD/good" >plan
bash "$SCRIPTS/rollout.sh"
bash "$SCRIPTS/rollout.sh" node01
if bash "$SCRIPTS/rollout.sh" node09; then false; fi
printf '%s\n' "node01 192.0.2.1 $PWD/bad" "node02 192.0.2.2 $PWD/bad" >plan
if bash "$SCRIPTS/rollout.sh" 2>said; then false; fi
grep 'node01 rolled back' said
[ "$(xargs <boots)" = "good bad good" ]
[ "$(readlink -f system)" = "$PWD/good" ]
[ "$(sort -u copied)" = root@192.0.2.1 ]
echo "all passed"
