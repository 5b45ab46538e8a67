#!/bin/bash
# Regenerates baseline/ from commit 9542c81. Run it after changing how an interface is described, never to make a test pass.
# It builds that commit, which takes as long as a first build.
set -euo pipefail

commit=9542c81
here=$(cd "$(dirname "$0")" && pwd)
root=$(git -C "$here" rev-parse --show-toplevel)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/sources" "$work/programs"
git -C "$root" archive "$commit" | tar -x -C "$work/sources"

(cd "$work/sources" && cargo build --locked --target-dir "$work/target" -p hearth -p hearthd)
cp "$work"/target/debug/{hearth,hearthd} "$work/programs"
(cd "$root" && cargo run -p api-baseline --example generate -- "$work/sources" "$work/programs")

# Hidden flags are not in any help text, so each program is rebuilt with a `main` that describes its command line.
for pair in hearth=cli::Cli hearthd=Cli; do
    program=${pair%=*}
    src=$work/sources/bin/$program/src
    cp "$here"/src/{facts,command_line}.rs "$src"
    sed -i 's/^fn main(/fn original_main(/' "$src/main.rs"
    cat >>"$src/main.rs" <<RUST
mod command_line;
mod facts;
fn main() {
    print!("{}", command_line::describe(<${pair#*=} as clap::CommandFactory>::command()));
}
RUST
    (cd "$work/sources" && cargo build --locked --target-dir "$work/target" -p hearth -p hearthd 2>"$work/log") ||
        { cat "$work/log" >&2 && exit 1; }
    "$work/target/debug/$program" >"$here/baseline/$program.txt"
done
