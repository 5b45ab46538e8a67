#!/usr/bin/env bash
# Prints the directory of a minimal Debian with systemd. The release's dependencies and ssh are downloaded into it, but not installed.
# Usage: clean-debian.sh SUITE RELEASE CACHE
set -euo pipefail
suite=$1 package=$(echo "$2"/*.deb)

packages="$(dpkg-deb --field "$package" Depends | sed 's/([^)]*)//g; s/|[^,]*//g; s/,//g') openssh-client"
root=$3/$suite-$(cat - "$0" <<<"$packages" | sha256sum | cut -c 1-12)
if [ ! -d "$root" ]; then
  mkdir -p "$3"
  rm -rf --one-file-system "$3/$suite"-*
  unshare --mount mmdebstrap --quiet --mode=root --variant=apt --include=systemd-sysv,ca-certificates --dpkgopt=force-unsafe-io --skip=cleanup/apt \
    --customize-hook="APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only $packages" "$suite" "$root.part" >&2
  mv "$root.part" "$root"
fi
echo "$root"
