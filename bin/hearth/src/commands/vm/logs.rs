//! `hearth vm logs`: prints what a VM has written to its serial console, or the output of its container.

use std::time::Duration;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearth_types::Name;
use plasmavmc_client::container::OutputQuery;
use plasmavmc_client::{Console, PlasmaClient};

use crate::output::print;

/// The node sends the history at once, so the first pause of this length is its end.
const END_OF_HISTORY: Duration = Duration::from_millis(500);
/// Limits the reading of a guest that never pauses.
const MAX_READ_TIME: Duration = Duration::from_secs(3);
const ESCAPE: char = '\u{1b}';

/// Prints the log, or only its last `lines`.
pub(super) async fn run(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    lines: Option<usize>,
) -> Result<()> {
    // A user may have the right to use the console without that to read the VM.
    let vm = client.get_vm_details(project, name).await;
    let history = if vm.is_ok_and(|vm| vm.container.is_some()) {
        read_container_output(client, project, name).await
    } else {
        let mut console = client.console(project, name).await?;
        let history = read_history(&mut console).await;
        console.close().await;
        history
    };
    let log = plain_lines(&String::from_utf8_lossy(&history?));
    let skipped = lines.map_or(0, |lines| log.len().saturating_sub(lines));
    match log.get(skipped..).unwrap_or_default() {
        [] => Ok(()),
        tail => print(&tail.join("\n")),
    }
}

/// Returns both streams, up to the point that they had reached at the first request.
async fn read_container_output(client: &PlasmaClient, project: &Name, name: &Name) -> Result<Vec<u8>> {
    let mut history = Vec::new();
    let mut query = OutputQuery::default();
    let mut end_offset = None;
    loop {
        let output = client.container_output(project, name, &query).await?;
        for chunk in &output.chunks {
            BASE64.decode_vec(&chunk.data_base64, &mut history)?;
        }
        let is_complete = output.next_offset >= *end_offset.get_or_insert(output.end_offset);
        if is_complete || output.next_offset == query.offset {
            return Ok(history);
        }
        query.offset = output.next_offset;
    }
}

async fn read_history(console: &mut Console) -> Result<Vec<u8>> {
    let deadline = tokio::time::Instant::now() + MAX_READ_TIME;
    let mut history = Vec::new();
    let mut read_until = deadline;
    while let Ok(received) = tokio::time::timeout_at(read_until, console.recv()).await {
        let Some(bytes) = received? else { break };
        history.extend_from_slice(&bytes);
        let now = tokio::time::Instant::now();
        if now >= deadline {
            break;
        }
        read_until = deadline.min(now + END_OF_HISTORY);
    }
    Ok(history)
}

/// Splits console output into lines, without the colors and cursor movements that were meant for a terminal.
fn plain_lines(output: &str) -> Vec<String> {
    // The firmware resets the terminal with `ESC c`, which `strip_ansi_codes` does not know.
    let output = output.replace(&format!("{ESCAPE}c"), "");
    let text = console::strip_ansi_codes(&output);
    text.lines().map(|line| line.replace('\r', "")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_commands_are_removed() {
        let output = "\u{1b}c\u{1b}[2J[ \u{1b}[32mOK\u{1b}[0m ] up\r\r\nweb login: ";
        assert_eq!(plain_lines(output), ["[ OK ] up", "web login: "]);
    }
}
