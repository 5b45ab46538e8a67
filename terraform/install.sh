#!/usr/bin/env bash
# Builds the provider into a filesystem mirror. The default is the directory that OpenTofu and Terraform search on their own.
# Usage: terraform/install.sh [MIRROR]
set -euo pipefail

mirror=${1:-$HOME/.terraform.d/plugins}
mkdir -p "$mirror"
mirror=$(cd "$mirror" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")"

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' ../Cargo.toml)
directory=$mirror/hearth.internal/hearth/hearth/$version/$(go env GOOS)_$(go env GOARCH)
go build -buildvcs=false -ldflags='-s -w' -o "$directory/terraform-provider-hearth_v$version" .
echo "installed hearth.internal/hearth/hearth $version in $mirror"
