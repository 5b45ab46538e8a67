# Test tools that Debian 12 does not package. They are installed once for each user, outside the checkout.
# shellcheck shell=bash

readonly TOOLS=${XDG_CACHE_HOME:-$HOME/.cache}/hearth/tools
readonly VERSIONS=(go=1.26.3 actionlint=1.7.12 cargo-nextest=0.9.132 cargo-deny=0.19.0 ruff=0.16.9 deadnix=1.3.1 weed=4.18 oauth2-proxy=7.15.1 npm=20 tofu=1.11.5 traefik=3.7.1)
readonly FULL_VERSIONS=(kube-apiserver=1.34.3 kubectl=1.34.3 helm=4.2.0 gitea=1.25.5 mdbook=0.5.2)
readonly KEYCLOAK_VERSION=26.7.3 JAVA_VERSION=21

# install_tool NAME VERSION PREFIX : conda-forge's build where micromamba is at hand, else from the tool's own registry.
install_tool() {
  local package=$1
  case "$1" in
  go) package=go-nocgo ;;
  weed) package=seaweedfs ;;
  npm) package=nodejs ;;
  tofu) package=opentofu ;;
  kube-apiserver) package=kubernetes-server ;;
  kubectl) package=kubernetes-client ;;
  helm) package=kubernetes-helm ;;
  esac
  if command -v micromamba >/dev/null && micromamba create --quiet --yes --prefix "$3" -c conda-forge "$package=$2" >&2; then
    return 0
  fi
  case "$1" in
  cargo-* | deadnix | mdbook)
    echo "building $1 from source; this takes minutes, once" >&2
    CARGO_PROFILE_DEV_DEBUG=0 cargo install --locked --debug --root "$3" "$1@$2" >&2
    ;;
  actionlint) GOBIN=$3/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$2" >&2 ;;
  go) install_go_toolchain "$2" "$3" ;;
  ruff) python3 -m venv "$3/venv" && "$3/venv/bin/pip" install --quiet "ruff==$2" && install -D "$3/venv/bin/ruff" "$3/bin/ruff" ;;
  *) return 1 ;;
  esac
}

# install_go_toolchain VERSION PREFIX : Debian 12's Go is too old for our modules, but it can fetch and verify a newer one.
install_go_toolchain() {
  local module
  command -v go >/dev/null || return 1
  module=golang.org/toolchain@v0.0.1-go$1.linux-$(go env GOARCH)
  (cd / && GOFLAGS=-modcacherw GOMODCACHE=$2.download go mod download "$module") >&2 || return 1
  mv "$2.download/$module" "$2"
  rm -rf "$2.download"
  # A module's archive has no permissions, and no nested go.mod files.
  chmod -R u+w,a+x "$2/bin" "$2/pkg/tool"
  find "$2/src" -name _go.mod -execdir cp _go.mod go.mod ';'
}

# Whether Node.js is new enough for the console and for the OpenID Connect libraries.
has_current_node() {
  command -v npm >/dev/null && printf 'v20.19\n%s\n' "$(node --version)" | sort --version-sort --check=quiet
}

# The Debian packages that stand in for conda-forge's Go and Node.js. Those of Debian 12 serve only some tests.
missing_languages() {
  if command -v micromamba >/dev/null || ! command -v dpkg-query >/dev/null; then return 0; fi
  command -v go >/dev/null || echo golang-go
  command -v npm >/dev/null || echo nodejs npm
}

# The OpenAPI tools share one Python environment, whose own `python3` stays off PATH.
install_openapi_tools() {
  local requirements=tests/compat/openapi/requirements.txt prefix
  prefix=$TOOLS/openapi-$(sha256sum <"$requirements" | cut -c 1-12)
  if [ ! -x "$prefix/bin/schemathesis" ]; then
    echo "installing the OpenAPI tools into $prefix" >&2
    rm -rf "$prefix"
    if python3 -m venv "$prefix/venv" && "$prefix/venv/bin/pip" install --quiet --no-compile --requirement "$requirements"; then
      mkdir "$prefix/bin" && ln -s ../venv/bin/schemathesis "$prefix/bin/"
    else
      echo "warning: the OpenAPI tools could not be installed; they need Python 3.11 with venv" >&2
    fi
  fi
  PATH=$prefix/bin:$PATH
}

# install_python_environment NAME DIRECTORY : installs DIRECTORY/requirements.txt. Tests find the interpreter as `NAME-python`.
install_python_environment() {
  local requirements=$2/requirements.txt prefix
  prefix=$TOOLS/$1-$(sha256sum <"$requirements" | cut -c 1-12)
  if [ ! -x "$prefix/bin/$1-python" ]; then
    echo "installing $requirements into $prefix" >&2
    rm -rf "$prefix"
    if python3 -m venv "$prefix/venv" && "$prefix/venv/bin/pip" install --quiet --no-compile --requirement "$requirements"; then
      # A symbolic link would lose the environment.
      printf '#!/bin/sh\nexec "%s" "$@"\n' "$prefix/venv/bin/python" | install -D /dev/stdin "$prefix/bin/$1-python"
    else
      echo "warning: $requirements could not be installed; it needs Python 3.11 with venv" >&2
    fi
  fi
  PATH=$prefix/bin:$PATH
}

# The npm packages: eslint, and the OpenID Connect libraries that tests find through NODE_PATH.
install_npm_tools() {
  local source=tests/compat/npm prefix
  prefix=$TOOLS/npm-$(sha256sum <"$source/package-lock.json" | cut -c 1-12)
  if [ ! -x "$prefix/bin/eslint" ]; then
    echo "installing the npm packages into $prefix" >&2
    rm -rf "$prefix"
    if install -D -m 644 -t "$prefix" "$source"/package{,-lock}.json && npm ci --prefix "$prefix" --ignore-scripts --no-audit --no-fund --loglevel error >&2; then
      mkdir "$prefix/bin" && ln -s ../node_modules/.bin/eslint "$prefix/bin/"
    else
      echo "warning: the npm packages could not be installed; they need Node.js and npm" >&2
    fi
  fi
  PATH=$prefix/bin:$PATH
  export ESLINT_MODULES=$prefix/node_modules
  if has_current_node; then export NODE_PATH=$prefix/node_modules; fi
}

# The web console's packages, where its build and its browser test look for them.
install_console_packages() {
  local stamp=console/node_modules/.installed-lock.json
  if ! has_current_node || cmp -s console/package-lock.json "$stamp"; then return 0; fi
  echo "installing the console's packages into console/node_modules" >&2
  if (cd console && npm ci --no-audit --no-fund --loglevel error >&2); then
    cp console/package-lock.json "$stamp"
  else
    echo "warning: the console's packages could not be installed; they need Node.js 20.19 or later" >&2
  fi
}

# A Java that tests find through JAVA_HOME. Debian 12's is too old for Keycloak.
install_java() {
  local prefix=$TOOLS/java-$JAVA_VERSION
  if [ ! -x "$prefix/bin/java" ]; then
    echo "installing Java $JAVA_VERSION into $prefix" >&2
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" -c conda-forge "openjdk=$JAVA_VERSION" >&2 || return 1
  fi
  export JAVA_HOME=$prefix/lib/jvm
}

# maven_dependency GOAL ARGUMENT... : Maven runs on Debian's Java, because conda-forge's ignores the machine's CA certificates.
maven_dependency() {
  env -u JAVA_HOME mvn --batch-mode --quiet --strict-checksums "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:$1" "${@:2}" >&2
}

# Keycloak, which tests/compat/keycloak/run finds through KEYCLOAK_HOME. It is built here once, so that it starts faster.
install_keycloak() {
  local prefix=$TOOLS/keycloak-$KEYCLOAK_VERSION
  install_java || return 1
  if [ ! -e "$prefix/.installed" ]; then
    echo "installing Keycloak $KEYCLOAK_VERSION into $prefix" >&2
    rm -rf "$prefix"
    maven_dependency copy -DoutputDirectory="$prefix" -Dartifact="org.keycloak:keycloak-quarkus-dist:$KEYCLOAK_VERSION:tar.gz" || return 1
    tar --extract --file "$prefix"/*.tar.gz --directory "$prefix" --strip-components 1 || return 1
    rm "$prefix"/*.tar.gz
    JAVA_OPTS_APPEND=-XX:TieredStopAtLevel=1 "$prefix/bin/kc.sh" build --db=dev-file >&2 || return 1
    touch "$prefix/.installed"
  fi
  export KEYCLOAK_HOME=$prefix
}

# The libraries of the Spring application, which its test finds through SPRING_LIBRARIES.
install_spring() {
  local pom=tests/compat/keycloak/spring/pom.xml prefix
  prefix=$TOOLS/spring-$(sha256sum <"$pom" | cut -c 1-12)
  install_java || return 1
  if [ ! -e "$prefix/.installed" ]; then
    echo "installing Spring into $prefix" >&2
    install -D -m 644 -t "$prefix" "$pom" || return 1
    maven_dependency copy-dependencies --file "$prefix/pom.xml" -DoutputDirectory="$prefix/lib" || return 1
    touch "$prefix/.installed"
  fi
  export SPRING_LIBRARIES=$prefix/lib
}

# install_tools [full] : installs what is missing and puts it on PATH. A check whose tool is missing fails, unless .config/expected-skips.txt allows the skip.
install_tools() {
  local tool name version prefix tools=("${VERSIONS[@]}")
  [ "${1:-}" != full ] || tools+=("${FULL_VERSIONS[@]}")
  for tool in "${tools[@]}"; do
    name=${tool%=*} version=${tool#*=} prefix=$TOOLS/${tool/=/-}
    # Go 1.21 and later fetch the toolchain that a module asks for.
    if [ "$name" = go ] && go env GOTOOLCHAIN 2>/dev/null | grep -q .; then continue; fi
    if [ "$name" = npm ] && has_current_node; then continue; fi
    if [ ! -x "$prefix/bin/$name" ]; then
      echo "installing $name $version into $prefix" >&2
      rm -rf "$prefix"
      install_tool "$name" "$version" "$prefix" || echo "warning: $name $version could not be installed; the tests that need it are skipped" >&2
    fi
    case "$name" in
    actionlint | gitea | ruff)
      # Their environments have their own git, curl and python3, which must not replace the machine's.
      mkdir -p "$prefix/only"
      [ -L "$prefix/only/$name" ] || ln -s "../bin/$name" "$prefix/only/"
      PATH=$prefix/only:$PATH
      ;;
    *) PATH=$prefix/bin:$PATH ;;
    esac
  done
  if [ "${1:-}" != full ] && command -v go >/dev/null; then
    # Unoptimised Go packages compile a quarter faster.
    # shellcheck disable=SC2155
    export GOFLAGS="$(go env GOFLAGS) '-gcflags=all=-N -l -dwarf=false'"
  fi
  install_openapi_tools
  install_npm_tools
  install_console_packages
  install_python_environment keycloak tests/compat/keycloak
  [ "${1:-}" != full ] || install_keycloak || echo "warning: Keycloak could not be installed; it needs micromamba and Maven" >&2
  [ "${1:-}" != full ] || install_spring || echo "warning: Spring could not be installed; it needs micromamba and Maven" >&2
  [ "${1:-}" != full ] || install_python_environment scim tests/compat/scim
  [ "${1:-}" != full ] || install_python_environment sushy tests/compat/redfish
}
