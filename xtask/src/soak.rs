//! `cargo xtask soak`: builds the programs, and runs the soak of `hearth-tests` on them.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use hearth_tests::soak;

pub(crate) fn run(args: &soak::Args) -> Result<()> {
    ensure!(
        nix::unistd::Uid::effective().is_root(),
        "the soak needs root, for its machines' namespaces"
    );
    if std::env::var_os("HEARTH_TEST_PROGRAMS").is_none() {
        build()?;
    }
    soak::run(args)
}

/// In the profile of this program, because the soak looks for the programs beside it.
fn build() -> Result<()> {
    let own = std::env::current_exe()?;
    let directory = own.parent().and_then(|parent| parent.file_name()?.to_str());
    let profile = directory.filter(|name| *name != "debug").unwrap_or("test");
    let target = own
        .ancestors()
        .nth(2)
        .context("this program is in no target directory")?;
    let status = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args([
            "build",
            "--locked",
            "-p",
            "hearth",
            "-p",
            "hearthd",
            "--profile",
            profile,
        ])
        .env("CARGO_TARGET_DIR", target)
        .current_dir(crate::root())
        .status()
        .context("starting cargo")?;
    ensure!(status.success(), "cannot build `hearth` and `hearthd`");
    Ok(())
}
