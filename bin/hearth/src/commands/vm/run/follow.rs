//! Relays a container's output to the user, and the user's signals to the container.

use std::io;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::container::{Output, OutputQuery};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmState;
use plasmavmc_client::{ClientError, PlasmaClient};
use tokio::sync::mpsc;

use crate::commands::vm::relay::{Relay, exit_status};
use crate::failure::{fail, interrupted};
use crate::output::note;
use crate::signals::Termination;

/// After this long without output, the VM's state is checked.
const OUTPUT_WAIT_S: u32 = 2;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the VM may be unreachable, for example while its node's agent restarts.
const MAX_OUTAGE: Duration = Duration::from_secs(120);
/// How long a signal waits for the guest's agent, which starts just after the command.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(60);
/// The status of a program that `SIGPIPE` has ended.
const CLOSED_PIPE_STATUS: u8 = 141;

/// Returns the command's exit status. The first signal goes to the command, and a second one ends the wait.
pub(super) async fn until_exit(
    client: &PlasmaClient,
    vm: &VmDetails,
    termination: &mut Termination,
) -> Result<u8> {
    let container = Container {
        client,
        project: &vm.project,
        id: super::reference(vm)?,
    };
    // A thread writes the output, so that a stalled reader does not block signals.
    let (sender, receiver) = mpsc::channel(1);
    let writer = tokio::task::spawn_blocking(|| write_all(receiver));
    let relay = async {
        let status = container.read_all(sender).await;
        match writer.await? {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(CLOSED_PIPE_STATUS),
            written => written.context("cannot write the command's output").and(status),
        }
    };
    tokio::select! {
        status = relay => status,
        () = container.forward_one_signal(termination) => Err(interrupted()),
    }
}

fn write_all(mut pieces: mpsc::Receiver<Output>) -> io::Result<()> {
    let mut stdout = Relay::new(io::stdout());
    let mut stderr = Relay::new(io::stderr());
    while let Some(output) = pieces.blocking_recv() {
        if output.has_gap {
            note("warning: part of the output is lost");
        }
        for chunk in output.chunks {
            if chunk.is_stderr {
                stderr.write_base64(&chunk.data_base64)?;
            } else {
                stdout.write_base64(&chunk.data_base64)?;
            }
        }
    }
    Ok(())
}

struct Container<'a> {
    client: &'a PlasmaClient,
    project: &'a Name,
    id: Name,
}

impl Container<'_> {
    /// Returns when the user has sent a second signal, or when the first cannot be delivered.
    async fn forward_one_signal(&self, termination: &mut Termination) {
        let signal = termination.recv().await;
        let forward = async {
            let started_at = Instant::now();
            while self
                .client
                .signal_container(self.project, &self.id, signal)
                .await
                .is_err()
            {
                if started_at.elapsed() > AGENT_START_TIMEOUT {
                    return;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = forward => {}
            _ = termination.recv() => {}
        }
    }

    async fn read_all(&self, pieces: mpsc::Sender<Output>) -> Result<u8> {
        let mut query = OutputQuery::default();
        query.wait_s = OUTPUT_WAIT_S;
        query.acknowledge = true;
        // Why no more output will come. It is reported once the output up to that point has been read.
        let mut end = None;
        loop {
            let read = || self.client.container_output(self.project, &self.id, &query);
            let output = through_outage(read).await?;
            let exit_code = output.exit_code;
            let signal = output.signal;
            let is_idle = output.next_offset == query.offset;
            query.offset = output.next_offset;
            if pieces.send(output).await.is_err() {
                return Ok(CLOSED_PIPE_STATUS);
            }
            if exit_code.is_some() || signal.is_some() {
                return Ok(exit_status(exit_code.map(Into::into), signal.map(Into::into)));
            }
            if is_idle {
                if let Some(error) = end {
                    return Err(error);
                }
                end = self.unexpected_end().await?;
            }
        }
    }

    async fn unexpected_end(&self) -> Result<Option<anyhow::Error>> {
        let vm = through_outage(|| self.client.get_vm(self.project, &self.id)).await?;
        let event = match vm.state {
            VmState::Failed => "failed",
            VmState::Stopped if vm.is_settled() => "stopped before its command ended",
            _ => return Ok(None),
        };
        let reason = vm.state_reason.map(|reason| format!(": {reason}"));
        let message = format!("the VM {event}{}", reason.unwrap_or_default());
        let hint = "run it with --detach, and see `hearth vm show` and `hearth vm console`";
        Ok(Some(fail(ErrorKind::FailedPrecondition, message, hint)))
    }
}

async fn through_outage<T, F: Future<Output = Result<T, ClientError>>>(request: impl Fn() -> F) -> Result<T> {
    let started_at = Instant::now();
    loop {
        let error = match request().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if error.is_not_found() {
            let hint = "if its time to live has ended, raise --ttl";
            return Err(fail(
                ErrorKind::NotFound,
                "the VM was deleted before its command ended",
                hint,
            ));
        }
        let is_refusal = matches!(
            error.kind(),
            Some(ErrorKind::PermissionDenied | ErrorKind::Unauthenticated)
        );
        if is_refusal || started_at.elapsed() > MAX_OUTAGE {
            return Err(error).context("cannot follow the command");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
