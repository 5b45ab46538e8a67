//! The supervisor stays the installed build during an upgrade, so it asks each release which processes it runs.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_node::plan::Plan;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The exit code for an unknown subcommand.
const USAGE_ERROR: i32 = 2;

/// `hearthd plan`. Older supervisors parse this output, so its format must not change.
pub(crate) fn print_plan(data_dir: &Path) -> Result<()> {
    print!("{}", toml::to_string(&Plan::prepare(data_dir)?)?);
    Ok(())
}

/// The plan of a build of `hearthd`.
pub(super) async fn of_program(program: &Path, data_dir: &Path) -> Result<Plan> {
    let mut command = Command::new(program);
    command
        .args(["plan", "--data-dir"])
        .arg(data_dir)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output())
        .await
        .context("`hearthd plan` timed out")?
        .with_context(|| format!("cannot run {}", program.display()))?;
    if output.status.code() == Some(USAGE_ERROR) {
        // Release 0.1.0, whose processes are those in the file.
        return Ok(Plan::read(data_dir)?);
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`hearthd plan` failed ({}): {}",
        output.status,
        reason.trim()
    );
    toml::from_slice(&output.stdout).context("cannot parse the output of `hearthd plan`")
}
