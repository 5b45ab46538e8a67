//! Runs shell scripts in a guest through its guest agent.

use anyhow::{Result, ensure};

use crate::{Platform, wait};

/// Runs a script with `sh -e` and returns its trimmed output.
pub fn shell(platform: &Platform, vm: &str, script: &str) -> Result<String> {
    let output = platform
        .hearth(&format!("vm exec {vm} -- sh -ec"))
        .arg(script)
        .ok()?;
    Ok(output.stdout.trim().to_owned())
}

/// Waits until a script prints `expected`. Polling is needed because a guest takes time to boot and to detect
/// new hardware.
pub fn eventually(platform: &Platform, vm: &str, script: &str, expected: &str, seconds: u64) -> Result<()> {
    wait::until_ok(
        &format!("`{script}` in {vm} prints `{expected}`"),
        seconds,
        || {
            let output = shell(platform, vm, script)?;
            ensure!(output == expected, "the output is `{output}`");
            Ok(())
        },
    )
}
