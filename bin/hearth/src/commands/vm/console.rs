//! Connects this terminal to a VM's serial console.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context as _, Result};
use hearth_types::Name;
use plasmavmc_client::{Console, PlasmaClient};
use tokio::io::AsyncReadExt;

use crate::output::note;
use crate::terminal::{self, Mode};

/// Ctrl-], which disconnects from the console.
const ESCAPE_BYTE: u8 = 0x1d;
/// Once piped input has ended, the command exits when the guest has printed nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(client: &PlasmaClient, project: &Name, name: &Name) -> Result<()> {
    let mut console = client.console(project, name).await?;
    let is_terminal = std::io::stdin().is_terminal();
    if is_terminal {
        note(format!(
            "connected to the console of `{name}`; press Ctrl-] to exit"
        ));
    }
    let raw_mode = if is_terminal {
        Some(terminal::enter(Mode::Raw)?)
    } else {
        None
    };
    let outcome = relay(&mut console, is_terminal).await;
    console.close().await;
    drop(raw_mode);
    if is_terminal {
        // End the guest's last line, so that the shell's prompt starts on a new one.
        note("");
    }
    outcome
}

/// Copies standard input to the console and the console's output to standard output.
async fn relay(console: &mut Console, is_terminal: bool) -> Result<()> {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 1024];
    let mut stdin_open = true;
    loop {
        tokio::select! {
            // Both reads are cancel-safe, so no data is lost when the other branch completes first.
            read = stdin.read(&mut buffer), if stdin_open => {
                let length = read.context("cannot read standard input")?;
                let input = buffer.get(..length).unwrap_or_default();
                if input.is_empty() {
                    stdin_open = false;
                } else if is_terminal
                    && let Some(escape_at) = input.iter().position(|byte| *byte == ESCAPE_BYTE)
                {
                    let before_escape = input.get(..escape_at).unwrap_or_default();
                    console.send(before_escape.to_vec()).await?;
                    return Ok(());
                } else {
                    console.send(input.to_vec()).await?;
                }
            }
            received = console.recv() => {
                let Some(bytes) = received? else {
                    to_stderr!("\r\n");
                    note("the console was closed");
                    return Ok(());
                };
                let mut out = std::io::stdout().lock();
                out.write_all(&bytes).and_then(|()| out.flush()).context("cannot write to standard output")?;
            }
            () = tokio::time::sleep(IDLE_TIMEOUT), if !stdin_open => return Ok(()),
        }
    }
}
