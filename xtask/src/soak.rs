//! `cargo xtask soak`: builds `hearth` and `hearthd`, and runs the soak test from `hearth-tests` against
//! them.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use hearth_tests::soak;

pub(crate) fn run(args: &soak::Args) -> Result<()> {
    ensure!(
        nix::unistd::Uid::effective().is_root(),
        "the soak needs root, for its machines' namespaces"
    );
    // If set, this variable names a directory of programs that are already built.
    if std::env::var_os("HEARTH_TEST_PROGRAMS").is_none() {
        build()?;
    }
    soak::run(args)
}

/// Builds the binaries with the same profile as this executable, because the soak test looks for them in its
/// directory.
fn build() -> Result<()> {
    // This executable is `TARGET_DIR/PROFILE_DIR/xtask`.
    let current_exe = std::env::current_exe()?;
    let profile_dir = current_exe
        .parent()
        .and_then(|parent| parent.file_name()?.to_str());
    // Each profile builds into a directory of its own name, except that `test` uses `debug`.
    let profile = match profile_dir {
        Some("debug") | None => "test",
        Some(name) => name,
    };
    let target_dir = current_exe
        .ancestors()
        .nth(2)
        .context("this program is in no target directory")?;
    let status = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["build", "--locked", "-p", "hearth", "-p", "hearthd"])
        .args(["--profile", profile])
        .env("CARGO_TARGET_DIR", target_dir)
        .current_dir(crate::workspace::root())
        .status()
        .context("starting cargo")?;
    ensure!(status.success(), "cannot build `hearth` and `hearthd`");
    Ok(())
}
