#!/usr/bin/env bash
# Does for a stand-in system what nix/netboot/installer.nix does for a real one: publish-system.sh SYSTEM DIRECTORY CACHE
# The files of SYSTEM go into the binary cache CACHE, with a store path that depends on them if they are no system to activate.
# DIRECTORY gets the description that the installer reads, for any firmware.
set -euo pipefail
files=$1 directory=$2 cache=$3
store=$(mktemp -d)
trap 'chmod -R u+w "$store" && rm -rf "$store"' EXIT
export NIX_CONFIG=$'experimental-features = nix-command\nbuild-users-group ='

toplevel=$(nix-store --store "$store" --add "$files")
if [ ! -e "$files/activate" ]; then
  expression="builtins.toFile \"system\" \"\${builtins.storePath $toplevel}\""
  toplevel=$(nix-instantiate --store "$store" --eval --read-write-mode --expr "$expression" | tr -d '"')
fi
nix copy --from "$store" --to "file://$cache?compression=zstd" "$toplevel"

mkdir -p "$directory"
printf %s "$toplevel" >"$directory/toplevel"
printf any >"$directory/firmware"
printf 1 >"$directory/boot-disks"
bash "$(dirname "${BASH_SOURCE[0]}")/../../../nix/netboot/closure-digest.sh" "file://$cache" "$toplevel" >"$directory/digest"
