#!/usr/bin/env bash
# Starts this machine with another system, once: hearth-try-system /nix/store/...-nixos-system-...
#
# It stays only when the cluster is well on it, which hearth-update-gate.service decides. Until then the boot manager's
# default is the old system: a machine that hangs comes back with it when its power is cut. One machine after the other.
set -euo pipefail

state=${HEARTH_UPDATE_STATE:-/var/lib/hearth-update}
profile=${HEARTH_PROFILE_LINK:-/nix/var/nix/profiles/system}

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
"$new/bin/switch-to-configuration" boot
# Both are kept by the firmware and go before what the boot manager's own file says.
bootctl set-default "nixos-generation-$old.conf"
bootctl set-oneshot "nixos-generation-$trial.conf"
echo "trying generation $trial; the machine rolls back to generation $old if it is not healthy"
systemctl reboot
