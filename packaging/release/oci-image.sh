#!/usr/bin/env bash
# Writes the OCI image as an archive, without root or a container engine, and prints the Debian packages in it.
# Usage: oci-image.sh PROGRAMS VERSION GZIP_LEVEL FILE
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
programs=$1 version=$2 level=$3 file=$4
TMP=$(mktemp -d)
trap 'rm -rf "$TMP"' EXIT
# shellcheck source=images/debian.sh
. "$here/../../images/debian.sh"

readonly PACKAGES=(busybox ca-certificates gcc-12-base libc6 libgcc-s1)
root=$TMP/root layout=$TMP/layout

make_root() {
  local libraries=$root/lib/x86_64-linux-gnu applet
  local run=("$libraries/ld-linux-x86-64.so.2" --library-path "$libraries")
  use_image_suite main
  fetch "$root" "${PACKAGES[@]}"
  rm -rf "$root/usr/lib/x86_64-linux-gnu/gconv" "$root/usr/share/man"
  for applet in $("${run[@]}" "$root/bin/busybox" --list); do
    [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
  done
  awk 1 "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
  echo 'root:x:0:0:root:/root:/bin/sh' >"$root/etc/passwd"
  echo 'root:x:0:' >"$root/etc/group"
  install -d -m 700 "$root/root" "$root/var/lib/hearth"
  install -d -m 1777 "$root/tmp"
  install -D -t "$root/usr/local/bin" "$programs"/{hearth,hearthd} "$here/entrypoint"
  install -D -m 644 -t "$root/usr/share/doc/hearth" "$here/../../LICENSE" "$here/../../console/dist/licenses.txt"
  ln -s hearthd "$root/usr/local/bin/etcd"
  "${run[@]}" "$programs/hearthd" --version >/dev/null || die "the programs need a newer C library than $IMAGE_SUITE's; build them there"
}

tar_of() {
  tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c -C "$@"
}

# Stores standard input, and prints its descriptor.
blob() { # media type
  local part digest
  part=$(mktemp -p "$TMP") && cat >"$part" && digest=$(sha256sum <"$part" | cut -c 1-64) &&
    install -D -m 644 "$part" "$layout/blobs/sha256/$digest" &&
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %d}' "$1" "$digest" "$(stat -c %s "$part")"
}

make_root
tar_of "$root" . >"$TMP/layer.tar"
layer=$(gzip "-${level}n" <"$TMP/layer.tar" | blob layer.v1.tar+gzip)
config=$(jq -n --arg version "$version" --arg layer "$(sha256sum <"$TMP/layer.tar" | cut -c 1-64)" '{
  created: (env.SOURCE_DATE_EPOCH | tonumber | todate), architecture: "amd64", os: "linux",
  rootfs: {type: "layers", diff_ids: ["sha256:\($layer)"]},
  config: {
    Entrypoint: ["entrypoint"], WorkingDir: "/", Env: ["PATH=/usr/local/bin:/bin", "HEARTH_DATA_DIR=/var/lib/hearth"],
    Volumes: {"/var/lib/hearth": {}},
    Labels: {"org.opencontainers.image.title": "Hearth", "org.opencontainers.image.version": $version}
  }
}' | blob config.v1+json)
manifest=$(jq -n --argjson config "$config" --argjson layer "$layer" \
  '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: [$layer]}' | blob manifest.v1+json)
tag=${version%+*}
jq --arg tag "$tag" '{schemaVersion: 2, manifests: [. + {annotations: {
  "org.opencontainers.image.ref.name": $tag, "io.containerd.image.name": "localhost/hearth:\($tag)"
}}]}' <<<"$manifest" >"$layout/index.json"
# For `docker load`.
jq -s --arg tag "$tag" 'map("blobs/" + (.digest | sub(":"; "/"))) | [{Config: .[0], Layers: .[1:], RepoTags: ["localhost/hearth:\($tag)"]}]' \
  <<<"$config $layer" >"$layout/manifest.json"
echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
tar_of "$layout" oci-layout index.json manifest.json blobs >"$file"
apt-cache --no-all-versions show "${PACKAGES[@]}" | awk '/^Package:/ {name = $2} /^Version:/ {print name, $2}'
