#!/usr/bin/env bash
# Makes the Debian package of the built programs: packaging/build-deb.sh [FILE | DIRECTORY/]
#
#   HEARTH_PROGRAMS     directory of `hearth` and `hearthd` (default: built here with the profile `dist`)
#   HEARTH_TINY_IMAGE   the image `tiny`, with which agents try KVM (default: built here)
#   HEARTH_MAINTAINER   name and mail address of whoever distributes the package
#   HEARTH_COMPRESSION  as dpkg-deb's -Z: xz (default), or none for a quick one
#
# Needs dpkg-deb and binutils, as every Debian machine that has built the programs.
set -euo pipefail
umask 022
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=${CARGO_TARGET_DIR:-$here/target}
programs=${HEARTH_PROGRAMS:-$target/dist}
image=${HEARTH_TINY_IMAGE:-$target/images/tiny.qcow2}
maintainer=${HEARTH_MAINTAINER:-The Hearth project <hearth@hearth.invalid>}
architecture=$(dpkg --print-architecture)

if [ -z "${HEARTH_PROGRAMS:-}" ]; then
  HEARTH_PROFILE=dist "$here/hearth" build
fi
for file in "$programs/hearth" "$programs/hearthd" "$image"; do
  if [ ! -s "$file" ]; then
    echo "error: $file not found. Run \`./hearth build\`, or set HEARTH_PROGRAMS and HEARTH_TINY_IMAGE." >&2
    exit 1
  fi
done

# A pre-release sorts before its release with `~`. Commits do not sort, so a development build also has its time.
stamp=$(date -u -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}" +%Y%m%d%H%M%S)
version=$("$programs/hearth" --version | sed "s/^hearth //; s/-dev/&$stamp/; s/-/~/g")
package=${1:-$target/}
if [[ $package = */ ]]; then
  package+=hearth_${version}_$architecture.deb
fi

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

# The programs look for each other, and for the image, beside themselves.
own=$root/usr/lib/hearth
install -d "$own/bin" "$own/images" "$root/usr/bin" "$root/DEBIAN"
for program in hearth hearthd; do
  strip --remove-section=.comment -o "$own/bin/$program" "$programs/$program"
  chmod 755 "$own/bin/$program"
  ln -s "../lib/hearth/bin/$program" "$root/usr/bin/$program"
done
install -m 644 "$image" "$own/images/tiny.qcow2"
for kernel in "$(dirname "$image")"/{tiny,microvm}-kernel.tar; do
  if [ -s "$kernel" ]; then install -m 644 -t "$own/images" "$kernel"; fi
done
install -m 755 -t "$own" "$here/packaging/first-boot" "$here/packaging/start-units" "$here/packaging/rescue-backups"
install -d "$root/usr/lib/systemd"
cp -r --no-preserve=mode "$here/packaging/systemd" "$root/usr/lib/systemd/system"
install -D -m 644 -t "$root/usr/share/doc/hearth" "$here/README.md" "$here/packaging/copyright"
install -m 644 "$here/console/dist/licenses.txt" "$root/usr/share/doc/hearth/console-licenses.txt"
gzip -9n <"$here/CHANGELOG.md" >"$root/usr/share/doc/hearth/NEWS.gz"
printf 'hearth (%s) unstable; urgency=medium\n\n  * NEWS.gz lists the changes.\n\n -- %s  %s\n' "$version" "$maintainer" \
  "$(date -u -R -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")" | gzip -9n >"$root/usr/share/doc/hearth/changelog.gz"
(cd "$here/docs" && find . -name '*.md' -exec install -D -m 644 {} "$root/usr/share/doc/hearth/{}" ';')
install -d "$root/usr/share/lintian/overrides"
printf '%s\n' "# The package ships this target." "hearth: systemd-service-file-refers-to-unusual-wantedby-target hearth.target *" \
  "# It embeds the units, which only make that directory read-only." "hearth: uses-dpkg-database-directly [usr/lib/hearth/bin/hearth]" \
  >"$root/usr/share/lintian/overrides/hearth"
for tool in prometheus grafana; do
  install -D -m 644 -t "$root/usr/share/hearth/monitoring/$tool" "$here/monitoring/$tool"/*
done
install -d "$root/usr/share/bash-completion/completions"
"$own/bin/hearth" completion bash >"$root/usr/share/bash-completion/completions/hearth"
"$own/bin/hearth" man "$root/usr/share/man/man1"
install -D -m 644 -t "$root/usr/share/man/man8" "$here/packaging/hearthd.8"
gzip -9n "$root"/usr/share/man/man*/*

# The C library that the programs were built with, at least.
# Packed relocations need glibc 2.36.
glibc=$(objdump -p "$own/bin/hearth" "$own/bin/hearthd" | sed -n 's/GLIBC_ABI_DT_RELR/GLIBC_2.36/; s/.*GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort -Vu | tail -1)
packages() { "$here/packaging/host-packages" debian "$@" | paste -sd, | sed 's/,/, /g'; }
# An essential package is named only with a version: this one has `setpriv --pdeathsig`.
needs=$(packages required optional | sed 's/util-linux/& (>= 2.33)/')
cat >"$root/DEBIAN/control" <<CONTROL
Package: hearth
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk "$root/usr" | cut -f1)
Depends: libc6 (>= $glibc), libgcc-s1, $needs
Suggests: $(packages extra)
Section: admin
Priority: optional
Description: private cloud with virtual machines, DNS, IAM and databases
 Runs on one machine or many: virtual machines, identity and access management,
 DNS, an etcd-compatible key-value store and a TiKV-compatible database.
 \`hearth up\` creates a cluster on this machine; \`hearth join\` joins one.
CONTROL

# Units are enabled as debhelper does it. An upgrade restarts nothing: machines of a cluster restart one after the other.
cat >"$root/DEBIAN/postinst" <<'SCRIPT'
#!/bin/sh
set -e
if [ "$1" = configure ]; then
  /usr/lib/hearth/rescue-backups
  for unit in hearth.service hearth-guests.service hearth-first-boot.service; do
    deb-systemd-helper unmask "$unit" >/dev/null || true
    if deb-systemd-helper --quiet was-enabled "$unit"; then
      deb-systemd-helper enable "$unit" >/dev/null || true
    else
      deb-systemd-helper update-state "$unit" >/dev/null || true
    fi
  done
  if [ -d /run/systemd/system ]; then
    systemctl --system daemon-reload >/dev/null || true
    if [ -z "$2" ]; then
      deb-systemd-invoke start hearth-guests.service >/dev/null || true
    else
      echo "Hearth still runs the old version. Restart one machine at a time: systemctl restart hearth"
    fi
  fi
fi
SCRIPT
cat >"$root/DEBIAN/prerm" <<'SCRIPT'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
  # Guests first, then the processes; data stays.
  deb-systemd-invoke stop hearth-guests.service hearth.service hearth.target >/dev/null || true
fi
SCRIPT
cat >"$root/DEBIAN/postrm" <<'SCRIPT'
#!/bin/sh
set -e
if [ "$1" = purge ]; then
  for unit in hearth.service hearth-guests.service hearth-first-boot.service; do
    deb-systemd-helper purge "$unit" >/dev/null || true
    deb-systemd-helper unmask "$unit" >/dev/null || true
  done
  echo "Hearth's data remains in /var/lib/hearth. Delete that directory if you no longer need it."
fi
if [ -d /run/systemd/system ]; then
  systemctl --system daemon-reload >/dev/null || true
fi
SCRIPT
chmod 755 "$root"/DEBIAN/{postinst,prerm,postrm}

mkdir -p "$(dirname "$package")"
dpkg-deb --root-owner-group "-Z${HEARTH_COMPRESSION:-xz}" --build "$root" "$package" >&2
echo "$package"
