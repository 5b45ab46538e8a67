#!/usr/bin/env bash
# Builds the files of a release. See docs/guides/releasing.md.
#
# Usage: cargo xtask release --key KEY [OPTION...]
#
#   --key KEY         the GnuPG key that signs the apt repository and the checksums
#   --out DIR         a new or empty directory (default: target/releases/VERSION)
#   --programs DIR    package these `hearth` and `hearthd` instead of building them with the profile `dist`
#   --include DIR     add these files, such as the CLI for other systems
#   --quick           compress lightly, and build the Terraform provider only for this system
set -euo pipefail
umask 022
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
top=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$top/target}

die() { echo "error: $*" >&2 && exit 1; }

key='' out='' programs='' include='' level=9
systems=(linux_amd64 linux_arm64 darwin_amd64 darwin_arm64 windows_amd64 freebsd_amd64)
while [ $# -gt 0 ]; do
  case "$1" in
  --key | --out | --programs | --include)
    [ -n "${2:-}" ] || die "$1 needs a value"
    printf -v "${1#--}" %s "$2"
    shift
    ;;
  --quick)
    level=1 systems=(linux_amd64)
    export HEARTH_COMPRESSION=zstd
    ;;
  --help | -h) exec sed -n '2,/^set/s/^# \?//p' "${BASH_SOURCE[0]}" ;;
  *) die "unknown option \`$1\`; see --help" ;;
  esac
  shift
done

for tool in apt-ftparchive:apt-utils gpg:gnupg jq:jq zip:zip python3:python3 go:golang git:git; do
  command -v "${tool%:*}" >/dev/null || die "\`${tool%:*}\` is missing; install ${tool#*:}"
done
[ "$(dpkg --print-architecture)" = amd64 ] || die "releases are built on amd64"
[ -n "$key" ] || die "--key is missing; docs/guides/releasing.md shows how to create a signing key"
gpg --local-user "$key" --sign </dev/null >/dev/null || die "cannot sign with the key \`$key\`; see \`gpg --list-secret-keys\`"
[ -z "$include" ] || [ -d "$include" ] || die "\`$include\` is not a directory"
if [ -z "$programs" ]; then
  changes=$(git -C "$top" status --porcelain)
  [ -z "$changes" ] || die "the checkout has uncommitted changes, so the version would name the wrong commit"
  HEARTH_PROFILE=dist "$top/hearth" build
  programs=$target/dist
fi
build=$("$programs/hearth" --version | cut -d ' ' -f 2)
[ "$("$programs/hearthd" --version)" = "hearthd $build" ] || die "\`hearth\` and \`hearthd\` in $programs differ in version; build both"
version=${build%+*}
# The SBOM, the units and the provider come from the checkout.
case $build in
"$(<"$top/bin/VERSION")" | "$(<"$top/bin/VERSION")+g$(git -C "$top" rev-parse HEAD | cut -c 1-8)") ;;
*) die "the programs in $programs are $build, which is not this checkout; build them again" ;;
esac
out=$(realpath -m "${out:-$target/releases/$build}")
[ -z "$(ls -A "$out" 2>/dev/null)" ] || die "$out is not empty; delete it, or choose another --out"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$top" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH

# The output directory appears only when it is complete.
mkdir -p "$(dirname "$out")"
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT
files=$work/files
mkdir "$files"

archive() { # a directory in $work
  tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$1" | gzip "-${level}n" >"$files/$1.tar.gz"
}

# From the package's files, so that every artefact has the same programs.
tarballs() {
  local server=hearth-$version-linux-amd64 cli=hearth-cli-$version-linux-amd64
  install -D -m 644 -t "$work/$server" "$top"/{LICENSE,README.md,CHANGELOG.md} "$work/deb/usr/share/doc/hearth/console-licenses.txt"
  cp -al "$work"/deb/usr/lib/hearth/{bin,images} "$work/$server"
  archive "$server"
  install -D -m 644 -t "$work/$cli" "$top/LICENSE"
  ln "$work/$server/bin/hearth" "$work/$cli"
  archive "$cli"
}

providers() {
  local system program
  for system in "${systems[@]}"; do
    CGO_ENABLED=0 GOOS=${system%_*} GOARCH=${system#*_} "$top/terraform/install.sh" "$work/providers" >/dev/null
    for program in "$work"/providers/*/*/*/*/"$system"/*; do
      touch -d "@$SOURCE_DATE_EPOCH" "$program"
      zip -qjX "-$level" "$files/terraform-provider-hearth_${version%%-*}_$system.zip" "$program" "$top/LICENSE"
      go version -m "$program" >>"$work/go-modules"
    done
  done
}

# A flat repository, so that any place that serves the release's files is one.
apt_repository() (
  cd "$files"
  apt-ftparchive packages . | sed 's|^Filename: \./|Filename: |' >Packages
  apt-ftparchive -o APT::FTPArchive::Release::Origin=Hearth -o APT::FTPArchive::Release::Architectures=amd64 release . >"$work/Release"
  gpg --local-user "$key" --digest-algo SHA512 --clearsign --output InRelease "$work/Release"
  gpg --export "$key" >hearth-archive-keyring.gpg
)

checksums() (
  cd "$files"
  sha256sum -- * >"$work/SHA256SUMS"
  mv "$work/SHA256SUMS" .
  gpg --local-user "$key" --detach-sign SHA256SUMS
)

# Without `~` and `+`, which some file hosts rewrite.
package=$files/hearth_${version}_amd64.deb
HEARTH_PROGRAMS=$programs "$top/packaging/build-deb.sh" "$package" >/dev/null
dpkg-deb --extract "$package" "$work/deb"
tarballs
"$here/oci-image.sh" "$work/deb/usr/lib/hearth/bin" "$build" "$level" "$files/hearth-$version-linux-amd64.oci.tar" >"$work/debian-packages"
providers
"$here/kubernetes.sh" "$build" "$level" "$files" "$work/go-modules" >>"$work/debian-packages"
"$here/sbom.py" "$build" "$work/go-modules" "$work/debian-packages" >"$files/hearth-$version.cdx.json"
apt_repository
[ -z "$include" ] || cp -n "$include"/* "$files"
checksums
mv -T "$files" "$out"
echo "$out"
