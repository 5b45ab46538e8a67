# Shared by the images' build.sh: Debian packages, fetched and unpacked without root. The caller sets TMP, a folder of its own.
# shellcheck shell=bash

die() { printf 'build.sh: %s\n' "$*" >&2; exit 1; }

need() { # command, package, why
  command -v "$1" >/dev/null || die "\`$1\` is missing ($3). Install it: apt-get install $2"
}

# The images' package names and paths are those of this release.
readonly IMAGE_SUITE=bookworm

# The mirror from which this host gets a Debian archive.
mirror_of() { # label of the archive
  # shellcheck disable=SC2016
  apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Label: $1" 'Created-By: Packages' | awk '!/^cdrom:/ && !found++'
}

# Points apt at a component of IMAGE_SUITE, with package lists of its own. The host's lists and sources do not change.
use_image_suite() { # component
  local state=$TMP/apt-$1 keyring=/usr/share/keyrings/debian-archive-keyring.gpg mirror security
  mirror=${HEARTH_DEBIAN_MIRROR:-$(mirror_of Debian)}
  security=$(mirror_of Debian-Security)
  [ -n "$mirror" ] || die "apt knows no Debian mirror. Run \`apt-get update\`, or set HEARTH_DEBIAN_MIRROR to a mirror's URL"
  [ -r "$keyring" ] || die "$keyring is missing (it verifies the packages). Install it: apt-get install debian-archive-keyring"
  mkdir -p "$state"/{lists/partial,empty}
  : >"$state/status"
  {
    echo "deb [signed-by=$keyring] $mirror $IMAGE_SUITE $1"
    [ -z "$security" ] || echo "deb [signed-by=$keyring] $security $IMAGE_SUITE-security $1"
  } >"$state/sources.list"
  # Read after the host's apt.conf.d, whose proxy settings stay in effect.
  cat >"$state/apt.conf" <<CONF
$(cat /etc/apt/apt.conf 2>/dev/null)
Dir::Etc { SourceList "$state/sources.list"; SourceParts "$state/empty"; Preferences "$state/status"; PreferencesParts "$state/empty"; };
Dir::State { Lists "$state/lists"; status "$state/status"; };
Dir::Cache "$state";
Dir::Cache::pkgcache "pkgcache.bin";
#clear APT::Update;
#clear APT::Default-Release;
#clear APT::Architectures;
APT { Architecture "amd64"; Architectures "amd64"; Sandbox::User "root"; };
Acquire::Languages "none";
CONF
  echo "Dir::Etc::main \"$state/apt.conf\";" >"$state/config"
  export APT_CONFIG=$state/config
  apt-get -q -q --error-on=any update >"$TMP/apt.log" 2>&1 ||
    die "cannot read $IMAGE_SUITE/$1 from \`$mirror\`: $(head -n 1 "$TMP/apt.log"). Check the network, or set HEARTH_DEBIAN_MIRROR"
}

# The kernel's real package: the meta package depends on the current version.
kernel_package() { # meta package
  local name
  name=$(apt-cache depends "$1" 2>/dev/null | awk '/Depends: linux-image-[0-9]/ {print $2; exit}')
  [ -n "$name" ] || die "apt knows no package behind \`$1\` (the kernel)"
  printf '%s\n' "$name"
}

# The packages and all that they cannot do without, whatever is installed here.
with_dependencies() { # package...
  apt-get -qq -s -o Dir::State::status=/dev/null -o APT::Install-Recommends=false install "$@" 2>/dev/null |
    awk '/^Inst/ {print $2}' | grep . || die "apt does not know all of these packages: $*"
}

fetch() { # folder, package... ; unpacks the packages into the folder
  local into=$1 debs=$TMP/debs package
  shift
  mkdir -p "$debs" "$into"
  # As root apt would like to drop to its own user, who cannot write here.
  (cd "$debs" && apt-get -q -q -o APT::Sandbox::User=root download "$@") >"$TMP/apt.log" 2>&1 ||
    die "cannot download these packages: $*: $(tail -n 1 "$TMP/apt.log"). Check the network"
  for package in "$debs"/*.deb; do dpkg-deb -x "$package" "$into"; done
  rm -r "$debs"
}

# Prints the wanted modules and what they depend on, in loading order.
modules_in_order() { # folder with modules.dep, module...
  local base=$1 wanted
  shift
  for wanted in "$@"; do
    awk -v want="/$wanted.ko" '
      { split($1, self, ":"); deps[self[1]] = ""; for (i = NF; i > 1; i--) deps[self[1]] = deps[self[1]] " " $i }
      function visit(m,   part, n, i) { if (m in seen) return; seen[m] = 1
        n = split(deps[m], part, " "); for (i = 1; i <= n; i++) visit(part[i]); print m }
      END { for (m in deps) if (substr(m, length(m) - length(want) + 1) == want) { visit(m); found = 1 }
        exit !found }' "$base/modules.dep" ||
      die "the kernel package has no module \`$wanted\`; has it been built in? Check $base/modules.builtin"
  done | awk '!seen[$0]++'
}

# Packs a folder as an initramfs, the same each time.
pack() { # folder, file
  find "$1" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
  (cd "$1" && find . -print0 | sort -z | cpio --quiet --null --reproducible -o -H newc -R 0:0) | gzip -9n >"$2"
}

readonly MBR=/usr/lib/SYSLINUX/mbr.bin

need_boot_disk() {
  need mformat "mtools syslinux" "it makes the FAT boot partition"
  need mcopy mtools "it fills the FAT boot partition"
  need syslinux "syslinux mtools" "it makes the disk bootable"
  need qemu-img qemu-utils "it writes the qcow2 file"
  [ -r "$MBR" ] || die "$MBR is missing (boot code of the disk). Install it: apt-get install syslinux-common"
}

le32() { printf '%b' "$(printf '\\x%02x\\x%02x\\x%02x\\x%02x' $(($1 & 255)) $(($1 >> 8 & 255)) $(($1 >> 16 & 255)) $(($1 >> 24 & 255)))"; }

# Writes an entry of the partition table.
partition() { # disk, number from 0 on, flags and type (two hexadecimal digits each), first MiB, MiB
  { printf '%b' "\\x$3\\xfe\\xff\\xff\\x$4\\xfe\\xff\\xff"; le32 $(($5 * 2048)); le32 $(($6 * 2048)); } |
    dd of="$1" bs=1 seek=$((446 + 16 * $2)) conv=notrunc status=none
}

# Makes a disk that a BIOS starts from: boot code, an active FAT partition at 1 MiB, and if it is asked for an empty one behind it.
boot_disk() { # disk, MiB of the FAT partition, folder with kernel, initrd and syslinux.cfg [, MiB of the second partition]
  local fat=$1@@1M
  truncate -s $((1 + $2 + ${4:-0}))M "$1"
  dd if="$MBR" of="$1" bs=440 count=1 conv=notrunc status=none
  partition "$1" 0 80 0e 1 "$2"
  [ -z "${4:-}" ] || partition "$1" 1 00 83 $((1 + $2)) "$4"
  printf '\x55\xaa' | dd of="$1" bs=1 seek=510 conv=notrunc status=none
  export MTOOLS_SKIP_CHECK=1
  mformat -i "$fat" -T $(($2 * 2048)) -h 255 -s 63 -H 2048 -N 48454152 -v BOOT ::
  mcopy -i "$fat" -m "$3"/* ::/
  syslinux --install --offset $((1024 * 1024)) "$1" || die "syslinux could not make the disk bootable"
}
