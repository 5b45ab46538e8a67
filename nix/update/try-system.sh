#!/usr/bin/env bash
# Starts this machine with another system, once: hearth-try-system /nix/store/...-nixos-system-...
#
# It stays only when the cluster is well on it, which hearth-update-gate.service decides. Until then the boot manager's
# default is the old system: a machine that hangs comes back with it when its power is cut. One machine after the other.
set -euo pipefail

state=${HEARTH_UPDATE_STATE:-/var/lib/hearth-update}
profile=${HEARTH_PROFILE_LINK:-/nix/var/nix/profiles/system}
entries=${HEARTH_BOOT_ENTRIES:-/boot/loader/entries}

refuse() {
  echo "error: $*" >&2
  exit 1
}

# A compute-only node may not ask Chainfire about its members.
has_chainfire() { [ "${HEARTH_HAS_CHAINFIRE:-yes}" = yes ]; }

# The profile's link names its generation: system-42-link.
generation() {
  local link
  link=$(basename "$(readlink "$profile")")
  link=${link#system-}
  echo "${link%-link}"
}

# The id of the boot entry that starts a system. Entries are named by generation or by hash, and may end in a boot counter.
entry() {
  local file
  file=$(grep --files-with-matches --fixed-strings "init=$(readlink -f "$1")/init" "$entries"/nixos*.conf | head -n 1)
  [ -n "$file" ] && basename "$file" | sed -E 's/\+[0-9-]+\.conf$/.conf/'
}

new=${1:-}
[ -x "$new/bin/switch-to-configuration" ] || refuse "\`$new\` is not a NixOS system"
[ ! -e "$state/trial" ] || refuse "an update is already in progress: generation $(cat "$state/trial")"
# Nothing else may be missing while this machine is away.
hearth status --local >/dev/null || refuse "some services on this machine are not ready; see \`hearth status\`"
! has_chainfire || hearth chainfire status >/dev/null || refuse "a Chainfire member is down; see \`hearth chainfire status\`"

old=$(generation)
nix-env --profile "$profile" --set "$new"
trial=$(generation)
[ "$trial" != "$old" ] || refuse "this machine already runs that system"
mkdir -p "$state"
echo "$old" >"$state/old"
echo "$trial" >"$state/trial"
# Both are kept by the firmware and go before what the boot manager's own file says.
if ! { "$new/bin/switch-to-configuration" boot && old_entry=$(entry "$profile-$old-link") && new_entry=$(entry "$new") &&
  bootctl set-default "$old_entry" && bootctl set-oneshot "$new_entry"; }; then
  nix-env --profile "$profile" --switch-generation "$old"
  "$profile/bin/switch-to-configuration" boot
  bootctl set-default "" || true
  rm -f "$state/trial" "$state/old"
  refuse "cannot select the boot entries of generations $old and $trial in $entries; generation $old stays"
fi
echo "trying generation $trial; the machine rolls back to generation $old if it is not healthy"
systemctl reboot
