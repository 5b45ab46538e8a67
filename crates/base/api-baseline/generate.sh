#!/bin/bash
# Writes baseline/RELEASE from that commit: generate.sh RELEASE
# Run it for a new release, or after changing how an interface is described, never to make a test pass.
# It builds that commit, which takes as long as a first build.
set -euo pipefail

commit=${1:?usage: generate.sh RELEASE}
here=$(cd "$(dirname "$0")" && pwd)
root=$(git -C "$here" rev-parse --show-toplevel)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/sources" "$work/programs"
git -C "$root" archive "$commit" | tar -x -C "$work/sources"

(cd "$work/sources" && cargo build --locked --target-dir "$work/target" -p hearth -p hearthd)
cp "$work"/target/debug/{hearth,hearthd} "$work/programs"
if [ -d "$work/sources/terraform" ]; then
    "$work/sources/terraform/install.sh" "$work/mirror" >&2
    echo '{"terraform": {"required_providers": {"hearth": {"source": "hearth.internal/hearth/hearth"}}}}' >"$work/main.tf.json"
    tofu -chdir="$work" init -plugin-dir="$work/mirror" >&2
    tofu -chdir="$work" providers schema -json
else
    echo '{}'
fi >"$work/programs/terraform.json"
(cd "$root" && cargo run -p api-baseline --example generate -- "$commit" "$work/sources" "$work/programs")

# Hidden flags are not in any help text, so each program is rebuilt with a `main` that describes its command line.
commands=('hearth=cli::command()' 'hearthd=command()')
if [ "$commit" = 9542c81 ]; then commands=({'hearth=<cli::','hearthd=<'}'Cli as clap::CommandFactory>::command()'); fi
for pair in "${commands[@]}"; do
    program=${pair%=*}
    src=$work/sources/bin/$program/src
    cp "$here"/src/{facts,command_line}.rs "$src"
    sed -i 's/^fn main(/fn original_main(/' "$src/main.rs"
    cat >>"$src/main.rs" <<RUST
mod command_line;
mod facts;
fn main() {
    print!("{}", command_line::describe(${pair#*=}));
}
RUST
    (cd "$work/sources" && cargo build --locked --target-dir "$work/target" -p hearth -p hearthd 2>"$work/log") ||
        { cat "$work/log" >&2 && exit 1; }
    "$work/target/debug/$program" >"$here/baseline/$commit/$program.txt"
done
