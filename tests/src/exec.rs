//! Shell scripts in a guest, through its guest agent.

use anyhow::{Result, ensure};

use crate::{Platform, wait};

/// Runs a script and returns its trimmed output.
///
/// # Errors
/// When it cannot be run, or one of its commands fails.
pub fn shell(platform: &Platform, vm: &str, script: &str) -> Result<String> {
    let output = platform
        .hearth(&format!("vm exec {vm} -- sh -ec"))
        .arg(script)
        .ok()?;
    Ok(output.stdout.trim().to_owned())
}

/// Waits until a script prints `expected`: a guest takes its time to boot and to notice new hardware.
///
/// # Errors
/// At the limit: what it prints.
pub fn eventually(platform: &Platform, vm: &str, script: &str, expected: &str, seconds: u64) -> Result<()> {
    wait::until_ok(
        &format!("`{script}` in {vm} prints `{expected}`"),
        seconds,
        || {
            let printed = shell(platform, vm, script)?;
            ensure!(printed == expected, "it prints `{printed}`");
            Ok(())
        },
    )
}
