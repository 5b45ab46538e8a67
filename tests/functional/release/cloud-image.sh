#!/usr/bin/env bash
# The first tutorial's "Boot a cloud image", on an installed node that is up and signed in.
# Usage: cloud-image.sh IMAGE_FILE
set -euxo pipefail
cd "$(mktemp -d)"
DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends openssh-client
mkdir -p ~/.ssh
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
printf 'BatchMode yes\nConnectTimeout 20\nStrictHostKeyChecking accept-new\n' >~/.ssh/config

hearth image import "$1" --name debian-13
printf '#cloud-config\nruncmd: [touch /etc/it-works]\n' >user-data.yaml
hearth vm create dev --image debian-13 --memory 2GB --disk 10GB --ssh-key ~/.ssh/id_ed25519.pub --user-data user-data.yaml --wait
deadline=$((SECONDS + 900))
until ssh "debian@$(dig @127.0.0.1 -p 5300 dev.default.hearth.internal +short)" test -e /etc/it-works; do
  [ "$SECONDS" -lt "$deadline" ]
  sleep 5
done
[ "$(hearth vm ssh dev -- hostname)" = dev ]
hearth vm delete dev --wait
