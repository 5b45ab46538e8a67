//! Shared by the build scripts of `hearth` and `hearthd`. Sets `HEARTH_VERSION` to the contents of the file
//! `VERSION`, followed by the commit.

use std::path::Path;
use std::process::Command;

pub(crate) fn emit() {
    println!("cargo::rerun-if-env-changed=HEARTH_COMMIT");
    let commit = match std::env::var("HEARTH_COMMIT") {
        Ok(given) if !given.is_empty() => Some(given),
        _ => checked_out_commit(),
    };
    // As in `git describe`, the abbreviated commit follows a `g`.
    let suffix = commit.map(|commit| format!("+g{commit:.8}")).unwrap_or_default();
    println!(
        "cargo::rustc-env=HEARTH_VERSION={}{suffix}",
        include_str!("VERSION").trim()
    );
}

/// Returns the checked-out commit. Debug builds get `None`, so that making a commit does not trigger a
/// rebuild.
fn checked_out_commit() -> Option<String> {
    // `PROFILE` cannot be used here, because the `dist` profile inherits from `dev`.
    if std::env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        return None;
    }
    // Rebuild after a checkout, which changes `HEAD`, and after a commit, which changes its reflog.
    for name in ["HEAD", "logs/HEAD"] {
        let path = rev_parse(&["--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    // Name the git directory explicitly, because a source archive may be unpacked inside another repository.
    let output = Command::new("git")
        .args(["--git-dir=../../.git", "rev-parse"])
        .args(arguments)
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
