#!/usr/bin/env bash
# Updates the cluster one machine at a time, each behind its update gate, and stops at the first that fails:
#   hearth-rollout [--migrate] [NODE...]
# --migrate puts each machine into maintenance mode first, which needs a signed-in `hearth` here.
set -euo pipefail

# One line for each machine: NODE ADDRESS SYSTEM.
plan=${HEARTH_PLAN:?}
state=${HEARTH_UPDATE_STATE:-/var/lib/hearth-update}
booted=${HEARTH_BOOTED_SYSTEM:-/run/booted-system}
limit=${HEARTH_ROLLOUT_LIMIT:-2400}

fail() {
  echo "error: $*" >&2
  exit 1
}

remote() { ssh -n -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=5 "root@$address" "$@"; }

# Prints `trial` while the gate has not decided, and then the system that runs.
running() { remote "if [ -e '$state/trial' ]; then echo trial; else readlink -f '$booted'; fi"; }

update() {
  local now status=0 begin
  now=$(running) || fail "cannot reach $node at $address over SSH"
  if [ "$now" != "$system" ]; then
    nix-copy-closure --to "root@$address" "$system" </dev/null
    [ -z "$migrate" ] || hearth node maintenance enable "$node" --wait </dev/null
    # 255 is ssh's own status when the reboot cuts the connection.
    [ "$now" = trial ] || remote hearth-try-system "$system" || status=$?
    [ "$status" = 0 ] || [ "$status" = 255 ] || fail "$node refused the update; later machines were not touched"
    begin=$SECONDS
    until now=$(running 2>/dev/null) && [ "$now" != trial ]; do
      [ $((SECONDS - begin)) -lt "$limit" ] || fail "$node is not back after $limit s; a power cycle boots its old system"
      sleep "${HEARTH_UPDATE_PAUSE:-5}"
    done
    [ "$now" = "$system" ] ||
      fail "$node rolled back; see \`journalctl -b -1 -u hearth-update-gate\` there. Later machines were not touched"
  fi
  [ -z "$migrate" ] || hearth node maintenance disable "$node" --wait </dev/null
  echo "$node runs $system"
}

migrate=
if [ "${1:-}" = --migrate ]; then
  migrate=yes
  shift
fi
for node in "$@"; do
  cut -d ' ' -f 1 "$plan" | grep --quiet --line-regexp --fixed-strings -e "$node" || fail "the inventory has no machine \`$node\`"
done
while read -r node address system; do
  case " ${*:-$node} " in *" $node "*) update ;; esac
done <"$plan"
