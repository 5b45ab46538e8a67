# Test tools that Debian 12 does not package. They are installed once for each user, outside the checkout.
# shellcheck shell=bash

readonly TOOLS=${XDG_CACHE_HOME:-$HOME/.cache}/hearth/tools
readonly RUST_TOOLS=(cargo-nextest=0.9.132 cargo-deny=0.19.0)

# install_rust_tool NAME VERSION PREFIX : conda-forge's build where micromamba is at hand, else from source (minutes).
install_rust_tool() {
  if command -v micromamba >/dev/null && micromamba create --quiet --yes --prefix "$3" -c conda-forge "$1=$2" >&2; then
    return 0
  fi
  echo "building $1 from source; this happens once" >&2
  CARGO_PROFILE_DEV_DEBUG=0 cargo install --locked --debug --root "$3" "$1@$2" >&2
}

# Installs what is missing and puts it on PATH.
install_tools() {
  local tool name version prefix
  for tool in "${RUST_TOOLS[@]}"; do
    name=${tool%=*} version=${tool#*=} prefix=$TOOLS/${tool/=/-}
    if [ ! -x "$prefix/bin/$name" ]; then
      echo "installing $name $version into $prefix" >&2
      rm -rf "$prefix"
      install_rust_tool "$name" "$version" "$prefix"
    fi
    PATH=$prefix/bin:$PATH
  done
}
