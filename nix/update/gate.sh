#!/usr/bin/env bash
# After a start: decides about the system that `hearth-try-system` has left for a trial.
set -euo pipefail

state=${HEARTH_UPDATE_STATE:-/var/lib/hearth-update}
profile=${HEARTH_PROFILE_LINK:-/nix/var/nix/profiles/system}
booted=${HEARTH_BOOTED_SYSTEM:-/run/booted-system}
# Seconds that the cluster gets to be well again.
limit=${HEARTH_UPDATE_LIMIT:-600}
pause=${HEARTH_UPDATE_PAUSE:-5}

[ -e "$state/trial" ] || exit 0
trial=$(cat "$state/trial")
old=$(cat "$state/old")

end() {
  # An empty name: the boot manager's own file decides again, which names the profile's generation.
  bootctl set-default ""
  rm -f "$state/trial" "$state/old"
}

if [ "$(readlink -f "$booted")" != "$(readlink -f "$(dirname "$profile")/system-$trial-link")" ]; then
  echo "generation $trial failed; rolled back to generation $old" >&2
  nix-env --profile "$profile" --switch-generation "$old"
  # Boot entries are limited to the newest generations, so failed ones would displace the one that works.
  nix-env --profile "$profile" --delete-generations "$trial" || true
  "$profile/bin/switch-to-configuration" boot
  end
  # Whoever updates one machine after the other stops here.
  echo "$trial" >"$state/failed"
  exit 1
fi

# A compute-only node may not ask Chainfire about its members.
is_healthy() { hearth status --local && { [ "${HEARTH_HAS_CHAINFIRE:-yes}" != yes ] || hearth chainfire status; }; }

begin=$SECONDS
until is_healthy >/dev/null 2>&1; do
  if [ $((SECONDS - begin)) -ge "$limit" ]; then
    echo "generation $trial is not healthy after $limit s; rolling back to generation $old" >&2
    hearth status --local >&2 || true
    systemctl reboot
    exit 1
  fi
  sleep "$pause"
done
end
rm -f "$state/failed"
echo "generation $trial is healthy and is now the default"
