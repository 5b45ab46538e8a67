//! `hearth vm exec`: runs a command in a guest and relays its output and exit status.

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
use crate::commands::vm::relay::{Relay, exit_status, ignore_closed_pipe};
use crate::failure::{ExitStatus, fail};
use crate::output::Format;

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
        ignore_closed_pipe(Relay::new(std::io::stdout()).write_base64(&exec.stdout_base64))?;
        ignore_closed_pipe(Relay::new(std::io::stderr()).write_base64(&exec.stderr_base64))?;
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
    match exit_status(exec.exit_code, exec.signal) {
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
