#!/usr/bin/env bash
# Prints one SHA-256 over the names and content hashes of a closure: hearth-closure-digest STORE PATH
#
# The installer's image has this digest of each system, so it accepts no other contents from a binary cache.
set -euo pipefail

query() { nix-store --store "$store" --query "$@"; }

store=$1
closure=$(query --requisites "$2" | LC_ALL=C sort)
mapfile -t paths <<<"$closure"
hashes=$(query --hash "${paths[@]}")
printf '%s\n' "$closure" "$hashes" | sha256sum | cut -d ' ' -f 1
