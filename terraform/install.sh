#!/usr/bin/env bash
# Builds the provider into a filesystem mirror. The default is the directory that OpenTofu and Terraform search on their own.
# Usage: terraform/install.sh [MIRROR]
set -euo pipefail

mirror=${1:-$HOME/.terraform.d/plugins}
mkdir -p "$mirror"
mirror=$(cd "$mirror" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")"

# Without a pre-release suffix, which only an exact version constraint would select.
version=$(cut -d - -f 1 ../bin/VERSION)
directory=$mirror/hearth.internal/hearth/hearth/$version/$(go env GOOS)_$(go env GOARCH)
go build -buildvcs=false -ldflags='-s -w' -o "$directory/terraform-provider-hearth_v$version$(go env GOEXE)" .
echo "installed hearth.internal/hearth/hearth $version in $mirror"
