# Writes OCI images without root or a container engine. The caller sets TMP and SOURCE_DATE_EPOCH.
# shellcheck shell=bash

tar_of() {
  tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c -C "$@"
}

# Stores standard input, and prints its descriptor.
blob() { # media type
  local part digest
  part=$(mktemp -p "$TMP") && cat >"$part" && digest=$(sha256sum <"$part" | cut -c 1-64) &&
    install -D -m 644 "$part" "$TMP/layout/blobs/sha256/$digest" &&
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %d}' "$1" "$digest" "$(stat -c %s "$part")"
}

# Writes the image localhost/NAME as an archive.
write_image() { # root directory, name, version, run-time configuration as JSON, gzip level, file
  local root=$1 version=$3 layout=$TMP/layout tag=${3%+*} layer config manifest
  local reference=localhost/$2:$tag
  tar_of "$root" . >"$TMP/layer.tar"
  layer=$(gzip "-${5}n" <"$TMP/layer.tar" | blob layer.v1.tar+gzip)
  config=$(jq -n --argjson config "$4" --arg version "$version" --arg layer "$(sha256sum <"$TMP/layer.tar" | cut -c 1-64)" '{
    created: (env.SOURCE_DATE_EPOCH | tonumber | todate), architecture: "amd64", os: "linux",
    rootfs: {type: "layers", diff_ids: ["sha256:\($layer)"]},
    config: ($config * {Labels: {"org.opencontainers.image.version": $version}})
  }' | blob config.v1+json)
  manifest=$(jq -n --argjson config "$config" --argjson layer "$layer" \
    '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: [$layer]}' | blob manifest.v1+json)
  jq --arg tag "$tag" --arg reference "$reference" '{schemaVersion: 2, manifests: [. + {annotations: {
    "org.opencontainers.image.ref.name": $tag, "io.containerd.image.name": $reference
  }}]}' <<<"$manifest" >"$layout/index.json"
  # For `docker load`.
  jq -s --arg reference "$reference" 'map("blobs/" + (.digest | sub(":"; "/"))) | [{Config: .[0], Layers: .[1:], RepoTags: [$reference]}]' \
    <<<"$config $layer" >"$layout/manifest.json"
  echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
  tar_of "$layout" oci-layout index.json manifest.json blobs >"$6"
  rm -r "$layout" "$TMP/layer.tar"
}

# Prints the name and version of each Debian package, for the SBOM.
print_packages() {
  apt-cache --no-all-versions show "$@" | awk '/^Package:/ {name = $2} /^Version:/ {print name, $2}'
}
