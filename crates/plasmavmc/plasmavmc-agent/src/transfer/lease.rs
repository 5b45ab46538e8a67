//! Leases on a VM's disks, which the VM's task grants to a transfer.

use std::time::Duration;

use plasmavmc_client::agent::TransferRequest;
use plasmavmc_hypervisor::MachineId;
use plasmavmc_hypervisor::export::{Checkpoint, DiskReader};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::TransferError;
use super::lease_command::{LeaseCommand, LeaseGrant, Reply};
use crate::command::Command;
use crate::node::Node;

/// How long a transfer waits for a VM that is busy or has not yet received its latest assignment.
const BUSY_TIMEOUT: Duration = Duration::from_secs(15);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A [`LeaseGrant`] together with the command channel of the VM's task. Close the disks before dropping it.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(super) id: MachineId,
    pub(super) grant: LeaseGrant,
    commands: mpsc::Sender<Command>,
}

/// Sends a command to the VM's task and waits for its reply. Fails with `Cancelled` if the task has ended or
/// drops the command.
async fn send_command<T>(
    commands: &mpsc::Sender<Command>,
    command: impl FnOnce(Reply<T>) -> LeaseCommand,
) -> Result<T, TransferError> {
    let (done, reply) = oneshot::channel();
    let send_result = commands.send(Command::Lease(command(done))).await;
    send_result.map_err(|_| TransferError::Cancelled)?;
    reply.await.map_err(|_| TransferError::Cancelled)?
}

impl Lease {
    /// Acquires a lease on the disks that `request` names, retrying for a while if the VM is busy.
    pub(super) async fn acquire(
        node: &Node,
        request: &TransferRequest,
        importing: bool,
    ) -> Result<Self, TransferError> {
        let id = MachineId::try_from(request.vm_id.clone())?;
        let deadline = Instant::now() + BUSY_TIMEOUT;
        loop {
            match Self::try_acquire(node, &id, request, importing).await {
                Err(TransferError::Busy(_)) if Instant::now() < deadline => sleep(BUSY_POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    async fn try_acquire(
        node: &Node,
        id: &MachineId,
        request: &TransferRequest,
        importing: bool,
    ) -> Result<Self, TransferError> {
        let task = node.vms.task(id);
        let (commands, assignment) = task.ok_or(TransferError::Busy("the VM is not on this node"))?;
        // A command sent to the VM's task could interrupt the migration, so none is sent.
        if assignment.migrate_in.is_some() || assignment.migrate_out.is_some() {
            return Err(TransferError::Busy("the VM is being migrated"));
        }
        Self::request(commands, request, importing).await
    }

    /// Asks once for a lease, on a channel that the VM's task reads.
    pub(super) async fn request(
        commands: mpsc::Sender<Command>,
        request: &TransferRequest,
        importing: bool,
    ) -> Result<Self, TransferError> {
        let id = MachineId::try_from(request.vm_id.clone())?;
        let request = Box::new(request.clone());
        let grant = send_command(&commands, |done| LeaseCommand::Acquire {
            request,
            importing,
            done,
        });
        Ok(Self {
            id,
            grant: grant.await?,
            commands,
        })
    }

    /// Starts the export of a running guest, which fixes its point in time. Returns a reader for each disk.
    pub(super) async fn start(
        &self,
        checkpoint: Option<Checkpoint>,
    ) -> Result<Vec<DiskReader>, TransferError> {
        send_command(&self.commands, |done| LeaseCommand::Start { checkpoint, done }).await
    }

    /// Tells the VM's task that a running guest's export has been read completely.
    pub(super) async fn complete(&self) -> Result<(), TransferError> {
        send_command(&self.commands, |done| LeaseCommand::Complete { done }).await
    }

    /// Runs `work` until it finishes or the lease is revoked.
    pub(super) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, TransferError>>,
    ) -> Result<T, TransferError> {
        let outcome = self.grant.cancelled.run_until_cancelled(work).await;
        outcome.unwrap_or(Err(TransferError::Cancelled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::next_interruption;

    #[tokio::test]
    async fn a_transfer_waits_while_the_task_moves_a_disk() {
        let (commands, mut task) = mpsc::channel(1);
        let acquire = send_command(&commands, |done| LeaseCommand::Acquire {
            request: Box::default(),
            importing: false,
            done,
        });
        // A VM's task waits in `next_interruption` while it moves a disk. That must answer the request with
        // `Busy`, and keep waiting.
        tokio::select! {
            grant = acquire => assert!(matches!(grant, Err(TransferError::Busy(_))), "{grant:?}"),
            command = next_interruption(&mut task) => panic!("the move was interrupted by {command:?}"),
        }
    }
}
