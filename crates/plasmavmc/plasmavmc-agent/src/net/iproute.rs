//! Runs batches of commands of iproute2's `ip` and `tc`.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::error::NetError;

const TIMEOUT: Duration = Duration::from_secs(20);

async fn batch(program: &str, flags: &[&str], script: &str) -> io::Result<()> {
    let mut child = Command::new(program)
        .args(flags)
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot start `{program}` (package iproute2): {error}")))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(script.as_bytes()).await?;
    }
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await??;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{program}: {}",
        why.trim().replace('\n', " ")
    )))
}

/// Runs the commands up to the first that fails.
pub(super) async fn run(program: &str, script: &str) -> Result<(), NetError> {
    batch(program, &[], script).await.map_err(|source| NetError::Io {
        action: "set a NIC's rate limits",
        source,
    })
}

/// Runs commands that remove what may not exist.
pub(super) async fn try_all(program: &str, script: &str) {
    if let Err(error) = batch(program, &["-force"], script).await {
        tracing::debug!(%error, script, "nothing to remove");
    }
}
