#!/usr/bin/env bash
# Unpacks another Debian release's QEMU beside the installed one, for tests: build.sh DIRECTORY
# The program is DIRECTORY/bin/qemu-system-x86_64. The directory cannot be moved afterwards.
set -euo pipefail

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
readonly HERE
readonly SUITE=${HEARTH_DEBIAN_SUITE:-trixie}

# shellcheck source=images/debian.sh
. "$HERE/../debian.sh"

[ $# -eq 1 ] || die "usage: build.sh DIRECTORY"
need mmdebstrap mmdebstrap "it fetches the packages of another release"
OUT=$(realpath -m "$1")
readonly OUT
readonly ROOT=$OUT/root LIBRARIES=$OUT/root/usr/lib/x86_64-linux-gnu
rm -rf "$ROOT"
mkdir -p "$OUT/bin"
mmdebstrap --quiet --variant=extract --include=qemu-system-x86 "$SUITE" "$ROOT" 2>"$OUT/mmdebstrap.log" ||
  die "mmdebstrap failed: $(tail -n 5 "$OUT/mmdebstrap.log")"
# The release's own loader and libraries, since the host's may be too old.
cat >"$OUT/bin/part" <<WRAPPER
#!/bin/sh
export QEMU_MODULE_DIR='$LIBRARIES/qemu'
exec '$LIBRARIES/ld-linux-x86-64.so.2' --library-path '$LIBRARIES' '$ROOT/usr/bin/qemu-system-x86_64' \\
  -L '$ROOT/usr/share/qemu' -L '$ROOT/usr/share/seabios' "\$@"
WRAPPER
chmod 755 "$OUT" "$OUT/bin" "$OUT/bin/part"
mv "$OUT/bin/part" "$OUT/bin/qemu-system-x86_64"
"$OUT/bin/qemu-system-x86_64" --version | head -n 1
