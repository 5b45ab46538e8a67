//! Queries a build of `hearthd` for the processes that it runs. This is needed because the supervisor remains
//! the installed build during an upgrade.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_node::plan::Plan;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The exit code for an unknown subcommand.
const USAGE_ERROR: i32 = 2;

/// Implements `hearthd plan`. Older supervisors parse this output, so its format must not change.
pub(crate) fn print_plan(data_dir: &Path) -> Result<()> {
    print!("{}", toml::to_string(&Plan::prepare(data_dir)?)?);
    Ok(())
}

/// Runs `hearthd plan` with the build at `program` and parses its output.
pub(super) async fn query_plan(program: &Path, data_dir: &Path) -> Result<Plan> {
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
        // Release 0.1.0 has no `plan` subcommand. It runs the processes in the plan file.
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
