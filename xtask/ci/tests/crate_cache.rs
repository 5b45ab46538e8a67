//! Tests `scripts/crate-cache` on a small build directory.

use std::process::Command;

/// A shell script, in which `$0` is the script under test. Any failing command fails the test.
const SCENARIO: &str = r#"
    cd "$(mktemp -d)"; trap 'rm -rf "$PWD"' EXIT
    export HEARTH_CRATE_CACHE="$PWD/the cache"

    # The build `a` has a third-party crate (serde_json) and a workspace crate (hearth-ci).
    mkdir -p a/debug/{deps,build/serde_json-1a,.fingerprint/{serde_json-1a,hearth-ci-2b}}
    touch a/debug/deps/{libserde_json-1a.rlib,hearth_ci-2b}

    # Save it, restore it as `b`, and print the restored files for the test to compare.
    "$0" save "$PWD/a/debug"
    "$0" restore "$PWD/b/debug" >&2
    (cd b/debug; echo */* .fingerprint/*)

    # With other compiler flags, nothing is restored.
    CFLAGS=-Dother "$0" restore "$PWD/other/debug"
    test ! -e other/debug

    # A truncated archive restores nothing and is deleted. `rmdir` checks that both directories are empty.
    truncate -s -3 "$HEARTH_CRATE_CACHE"/*
    "$0" restore "$PWD/damaged/debug"
    rmdir damaged "$HEARTH_CRATE_CACHE"

    # An unwritable cache is no error.
    HEARTH_CRATE_CACHE=/dev/null/unwritable "$0" save "$PWD/a/debug"
"#;

#[test]
fn only_third_party_crates_are_restored_and_a_bad_cache_is_harmless() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/crate-cache");
    let output = Command::new("bash")
        .args(["-euc", SCENARIO, script])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "build/serde_json-1a deps/libserde_json-1a.rlib .fingerprint/serde_json-1a\n"
    );
}
