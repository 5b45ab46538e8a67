//! `hearth vm exec`: runs a command in a guest and relays its output and exit status.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guest::{Exec, ExecCreate, ExecState, MAX_OUTPUT_BYTES, MAX_STDIN_BYTES};
use tokio::io::AsyncReadExt;

use crate::cli::vm::guest::VmExec;
use crate::commands::env::Env;
use crate::failure::{ExitStatus, fail};
use crate::output::{Format, escape_except};

/// How long one status request waits for the command to exit.
const LONG_POLL_S: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the VM may be unreachable, for example during a migration or an agent restart.
const MAX_OUTAGE: Duration = Duration::from_secs(30);

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, args: VmExec) -> Result<()> {
    let mut request = ExecCreate::default();
    request.command = args.command;
    request.env = args.env.into_iter().collect();
    request.timeout_s = Some(args.timeout);
    if args.stdin {
        // Read one byte more than the limit, so that the server rejects oversized input.
        let mut stdin = tokio::io::stdin().take(MAX_STDIN_BYTES as u64 + 1);
        let mut input = Vec::new();
        stdin
            .read_to_end(&mut input)
            .await
            .context("cannot read standard input")?;
        request.stdin_base64 = BASE64.encode(input);
    }

    let started = client.start_exec(project, &args.name, &request).await?;
    let timeout = Duration::from_secs(args.timeout.into());
    let exec = wait_for_exit(client, project, &args.name, started.pid, timeout).await?;
    if env.out.format == Format::Table {
        relay(
            &exec.stdout_base64,
            std::io::stdout().is_terminal(),
            &mut std::io::stdout(),
        )?;
        relay(
            &exec.stderr_base64,
            std::io::stderr().is_terminal(),
            &mut std::io::stderr(),
        )?;
    } else {
        env.out.show(&exec, &[])?;
    }
    if exec.state == ExecState::TimedOut {
        let message = format!("the command was killed after {} s", args.timeout);
        return Err(fail(ErrorKind::DeadlineExceeded, message, "raise --timeout"));
    }
    if exec.truncated {
        let message = format!(
            "the command's output is incomplete; the limit is {} MiB",
            MAX_OUTPUT_BYTES >> 20
        );
        let hint = "redirect it to a file in the guest and fetch that with `hearth vm cp`";
        return Err(fail(ErrorKind::ResourceExhausted, message, hint));
    }
    match exit_status(&exec) {
        0 => Ok(()),
        status => Err(ExitStatus(status).into()),
    }
}

/// Polls until the process has exited. Kills it if it runs for longer than `timeout`.
async fn wait_for_exit(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    pid: u32,
    timeout: Duration,
) -> Result<Exec> {
    let started_at = Instant::now();
    let mut last_response_at = Instant::now();
    let mut was_killed_for_timeout = false;
    loop {
        match client.get_exec(project, name, pid, LONG_POLL_S).await {
            Ok(mut exec) if exec.state != ExecState::Running => {
                // The node reports the kill at the end of this loop as an ordinary kill, not as a timeout.
                if was_killed_for_timeout && exec.state == ExecState::Killed {
                    exec.state = ExecState::TimedOut;
                }
                return Ok(exec);
            }
            Ok(_) => last_response_at = Instant::now(),
            Err(error) if error.is_not_found() || last_response_at.elapsed() > MAX_OUTAGE => {
                return Err(error).with_context(|| format!("cannot get the result of process {pid}"));
            }
            Err(_) => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
        }
        // The node enforces the timeout, but loses it if the agent restarts or the VM migrates, so enforce it
        // here as well.
        if started_at.elapsed() > timeout {
            was_killed_for_timeout = true;
            client.kill_exec(project, name, pid).await?;
        }
    }
}

/// Writes a guest's output. For a terminal, control characters are escaped so that the guest cannot control
/// the terminal. A file or a pipe gets the bytes unchanged.
fn relay(base64: &str, is_terminal: bool, writer: &mut dyn Write) -> Result<()> {
    let mut bytes = BASE64
        .decode(base64)
        .context("the command's output is not Base64")?;
    if is_terminal {
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        bytes = escape_except(&text, &['\n', '\t']).into_bytes();
    }
    match writer.write_all(&bytes).and_then(|()| writer.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => other.context("cannot write the command's output"),
    }
}

/// Returns the exit status as a shell reports it, where a signal counts as 128 plus its number. Codes above
/// 255, which Windows can return, become 255.
fn exit_status(exec: &Exec) -> u8 {
    let status = exec
        .exit_code
        .or(exec.signal.map(|signal| signal.saturating_add(128)));
    status
        .and_then(|status| u8::try_from(status).ok())
        .unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_never_becomes_exit_status_zero() {
        let table = [
            (Some(0), None, 0),
            (Some(3), None, 3),
            (None, Some(9), 137),
            (Some(256), None, 255),
            (None, None, 255),
        ];
        for (exit_code, signal, expected) in table {
            let mut exec = Exec::default();
            exec.exit_code = exit_code;
            exec.signal = signal;
            assert_eq!(exit_status(&exec), expected);
        }
    }

    #[test]
    fn output_is_escaped_only_for_a_terminal() {
        for (is_terminal, expected) in [(false, &b"a\x1b[2J\r\n"[..]), (true, b"a\\u{1b}[2J\n")] {
            let mut written = Vec::new();
            relay(&BASE64.encode(b"a\x1b[2J\r\n"), is_terminal, &mut written).unwrap();
            assert_eq!(written, expected);
        }
    }
}
