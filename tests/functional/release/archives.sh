#!/usr/bin/env bash
# Checks a release's checksums, SBOM, tarballs and provider. Usage, in an empty directory and a network namespace: archives.sh RELEASE
set -euxo pipefail
files=$1

gpgv --keyring "$files/hearth-archive-keyring.gpg" "$files"/SHA256SUMS{.sig,}
(cd "$files" && sha256sum -- * | grep -v SHA256SUMS | sort | diff - <(sort SHA256SUMS))
jq -e '["rustls", "react", "github.com/hashicorp/terraform-plugin-framework", "libc6", "proptest"] - [.components[].name] == ["proptest"]' \
  "$files"/*.cdx.json

mkdir server cli
tar -C server --strip-components 1 -xf "$files"/hearth-[0-9]*.tar.gz
tar -C cli --strip-components 1 -xf "$files"/hearth-cli-*-linux-amd64.tar.gz
test -s server/images/tiny.qcow2
export HEARTH_DATA_DIR=$PWD/node HEARTH_CONFIG=$PWD/context.toml
server/bin/hearth up --only identity
cli/hearth whoami
server/bin/hearth down

install -D -m 644 -t "$HOME/.terraform.d/plugins/hearth.internal/hearth/hearth" "$files"/terraform-provider-*.zip
echo '{"terraform": {"required_providers": {"hearth": {"source": "hearth.internal/hearth/hearth"}}}}' >main.tf.json
tofu init
tofu providers schema -json | jq -e '.provider_schemas[].resource_schemas | has("hearth_vm")'
