#!/usr/bin/env bash
# What a machine that installs says to Kindling, and hears from it:
#
#   hearth-kindling greet                   prints what to do: wait, leave, erase SERIAL, or install NODE SERIAL, with `wipe`
#                                           behind it when what the disk holds may go
#   hearth-kindling report STEP OUTCOME     OUTCOME is begun, done or failed; standard input is the step's log
#   hearth-kindling token FILE              writes the token with which the machine joins
#
# Kindling's boot script names it on the kernel's command line, with the hash of the certificate that it is known by.
# Without that there is nobody to speak with: `greet` prints `alone`, and the other two do nothing.
set -euo pipefail

state=${HEARTH_KINDLING_STATE:-/run/hearth}
command_line=${HEARTH_COMMAND_LINE:-/proc/cmdline}

value() { tr ' ' '\n' <"$command_line" | sed -n "s/^$1=//p" | head -1; }

kindling=$(value hearth.kindling)
mkdir -p "$state"

# The certificate of the cluster's authority: believed for its hash, whoever sends it.
trust() {
  [ ! -s "$state/ca.crt" ] || return 0
  local hash time
  # Certificates are not yet valid for a machine whose clock has never been set.
  time=$(value hearth.time)
  if [ -n "$time" ] && [ "$(date +%s)" -lt "$time" ]; then date --set "@$time" >/dev/null; fi
  curl --silent --show-error --fail --insecure --output "$state/ca.got" "https://$kindling/v1/authority"
  # Each certificate, written anew: what is trusted is exactly what the hash is of.
  while openssl x509 2>/dev/null; do :; done <"$state/ca.got" >"$state/ca.new"
  hash=$(while openssl x509 -outform der 2>/dev/null; do :; done <"$state/ca.new" | sha256sum | cut -d ' ' -f 1)
  if [ "$hash" != "$(value hearth.authority)" ]; then
    echo "the CA certificate of $kindling does not match the hash on the kernel command line" >&2
    exit 1
  fi
  mv "$state/ca.new" "$state/ca.crt"
}

# Made once for each start: what was approved goes to whoever shows it again.
secret() {
  [ -s "$state/secret" ] || (umask 077 && head -c 32 /dev/urandom | base64 | tr '+/' '-_' | tr -d '=\n' >"$state/secret")
  cat "$state/secret"
}

# The body comes on standard input: everybody can read command lines.
call() {
  curl --silent --show-error --fail-with-body --retry 30 --retry-all-errors --retry-delay 2 --cacert "$state/ca.crt" \
    --header 'content-type: application/json' --data @- "https://$kindling/v1/installer/$1"
}

claim() {
  SECRET=$(secret) jq --null-input --arg machine "$(value hearth.machine)" '{machine: $machine, secret: env.SECRET}'
}

# A disk that shows anything where partition tables and file systems are known by is in use.
disks() {
  local name
  lsblk --json --bytes --nodeps --output NAME,SERIAL,MODEL,SIZE,TYPE,RM |
    jq --compact-output '.blockdevices[] | select(.type == "disk" and (.rm | not))' |
    while read -r disk; do
      name=$(jq --raw-output .name <<<"$disk")
      if [ "$(readlink -f "${HEARTH_DISK:-/}")" = "/dev/$name" ]; then
        disk=$(jq '.serial = env.HEARTH_DISK_NAME' <<<"$disk")
      fi
      jq --arg signs "$(wipefs --no-act --noheadings "/dev/$name" 2>&1)" \
        '{name, serial: (.serial // ""), model: (.model // ""), size_bytes: .size, in_use: ($signs != "")}' <<<"$disk"
    done | jq --slurp .
}

facts() {
  local firmware=bios about=/sys/class/dmi/id
  [ ! -d /sys/firmware/efi ] || firmware=uefi
  jq --null-input --arg model "$(cat $about/sys_vendor $about/product_name 2>/dev/null | paste -sd ' ')" \
    --arg serial "$(cat $about/product_serial 2>/dev/null)" --arg firmware "$firmware" --argjson cpus "$(nproc)" \
    --argjson kib "$(sed -n 's/^MemTotal: *\([0-9]*\) kB/\1/p' /proc/meminfo)" --argjson disks "$(disks)" \
    '{model: $model, serial: $serial, firmware: $firmware, cpus: $cpus, memory_bytes: ($kib * 1024), disks: $disks}'
}

greet() {
  { claim && facts; } | jq --slurp '.[0] + {facts: .[1]}' | call hello |
    jq --raw-output 'if type == "string" then .
      elif .install then "install \(.install.node) \(.install.disk)\(if .install.wipe then " wipe" else "" end)"
      else "erase \(.erase)" end'
}

if [ -z "$kindling" ]; then
  [ "$1" != greet ] || echo alone
  exit 0
fi
trust
case "$1" in
greet) greet ;;
report)
  log=$(tail --bytes 8000)
  claim | jq --arg step "$2" --arg outcome "$3" --arg log "$log" \
    '{claim: ., step: $step, outcome: $outcome, log: $log}' | call reports
  ;;
token) (umask 077 && claim | call token | jq --raw-output .token >"$2") ;;
*)
  echo "unknown: $1" >&2
  exit 64
  ;;
esac
