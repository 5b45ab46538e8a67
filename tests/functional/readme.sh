#!/usr/bin/env bash
# The first tutorial's commands, which include the README's, and those that need further host programs,
# on an installed node that is up and signed in.
# Usage: readme.sh HTTPS_URL_OF_A_VMDK
set -euxo pipefail
vmdk=$1
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

eventually() {
  local deadline=$((SECONDS + 900))
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ]
    sleep 1
  done
}

console_shows() { # VM, text
  { sleep 3 && printf '\035'; } | hearth vm console "$1" >serial.log || true
  grep -aq "$2" serial.log
}

resolves() { [[ $(dig @127.0.0.1 -p 5300 "$1.default.hearth.internal" +short) = 10.* ]]; }

has_note() { [ "$(hearth vm exec "$1" -- cat /data/note)" = "$2" ]; }

hearth image list | grep tiny
hearth vm create app --image tiny --wait-for guest --timeout 900
if command -v dig; then eventually resolves app; fi
eventually console_shows app login:
hearth vm update app --disk 1GiB --label tier=front --wait
hearth vm exec app -- sh -c 'echo hello >/data/note'
hearth vm snapshot create app before --wait
head -c 24 /dev/urandom | base64 >passphrase
hearth backup target create local --directory /var/backups/hearth --passphrase-file passphrase
hearth backup create app --wait

hearth vm exec app -- sh -c 'echo stopped >/data/note; sync'
hearth vm stop app --wait
backup=$(hearth -o json backup create app --wait | sed -n 's/^  "id": "\(.*\)".*/\1/p')
hearth backup restore "$backup" --name app2 --start --wait
eventually has_note app2 stopped
hearth vm delete app2 --wait
hearth vm delete app --wait

hearth image import "$vmdk" --name imported
printf '#cloud-config\nruncmd: [touch /etc/it-works]\n' >user-data.yaml
hearth vm create uefi --image imported --firmware uefi --tpm --memory 256MiB --user-data user-data.yaml --wait
# The firmware's boot manager.
eventually console_shows uefi BdsDxe
hearth vm delete uefi --wait
hearth status
