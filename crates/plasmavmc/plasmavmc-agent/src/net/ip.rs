//! Runs iproute2's programs and `wg`.

use std::process::Stdio;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::error::NetError;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `command` with `input` on stdin and returns its stdout. The command is split at spaces, without
/// quoting.
pub(super) async fn run(command: &str, input: &str) -> Result<String, NetError> {
    let failed = |reason: String| NetError::Host(format!("`{command}` failed: {reason}"));
    let mut words = command.split(' ');
    let run = async {
        let mut child = Command::new(words.next().unwrap_or_default())
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(TIMEOUT, run).await;
    let output = output.map_err(|_| NetError::TimedOut {
        command: command.to_owned(),
        limit: TIMEOUT,
    })?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failed(stderr.lines().next().unwrap_or("no message").to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `ip` commands, one per line, and stops at the first failure.
pub(super) async fn batch(script: &str) -> Result<(), NetError> {
    run("ip -batch -", script).await.map(drop)
}

/// Runs a batch of `ip` or `tc` commands and ignores failures. Used to remove objects that may not exist.
pub(super) async fn try_all(program: &str, script: &str) {
    if let Err(error) = run(&format!("{program} -force -batch -"), script).await {
        tracing::debug!(%error, script, "nothing to remove");
    }
}

/// Runs a command that prints a JSON array, and returns its elements.
pub(super) async fn list(command: &str) -> Result<Vec<Value>, NetError> {
    serde_json::from_str(&run(command, "").await?)
        .map_err(|error| NetError::Host(format!("cannot read the output of `{command}`: {error}")))
}

pub(super) fn exists(device: &str) -> bool {
    if_nametoindex(device).is_ok()
}

/// The details of a device, if it exists.
pub(super) async fn link(device: &str) -> Result<Option<Value>, NetError> {
    if !exists(device) {
        return Ok(None);
    }
    Ok(list(&format!("ip -j -d link show dev {device}")).await?.pop())
}

/// Deletes the given devices, skipping those that do not exist.
pub(super) async fn delete(devices: &[&str]) -> Result<(), NetError> {
    for device in devices {
        if exists(device) {
            batch(&format!("link delete dev {device}\n")).await?;
        }
    }
    Ok(())
}

/// The first bytes of a text's SHA-256, for names and addresses that must be the same at every start.
pub(super) fn digest<const N: usize>(text: &str) -> [u8; N] {
    Sha256::digest(text).first_chunk().copied().unwrap_or([0; N])
}
