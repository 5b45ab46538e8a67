//! Commands to the task that manages a VM. The VM's desired state (its assignment) reaches the task
//! separately.

use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_hypervisor::DiskId;
use tokio::sync::oneshot;

/// A request to a VM's task, with the channel for its reply.
#[derive(Debug)]
pub(crate) enum Command {
    /// Stop the guest because the node is shutting down, and keep it stopped until the agent exits.
    Hold {
        grace: Duration,
        done: oneshot::Sender<StopOutcome>,
    },
    /// Make a point-in-time copy of an attached volume. Replies `false` if the guest does not have the volume open.
    Copy {
        source: DiskId,
        to: PathBuf,
        done: oneshot::Sender<Result<bool, String>>,
    },
    /// Reserve the VM's disks for an export or import.
    Lease(crate::transfer::LeaseCommand),
    /// Create the disks of a new VM as linked clones of this VM's disks.
    Clone {
        request: Box<crate::vm::CloneRequest>,
        done: oneshot::Sender<Result<(), String>>,
    },
    /// Reset the guest, but only if it belongs to the assignment with this epoch.
    Reset {
        epoch: u64,
        done: oneshot::Sender<Result<(), String>>,
    },
}

/// How a guest was stopped for [`Command::Hold`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopOutcome {
    /// The guest was not running.
    WasOff,
    /// The guest shut down cleanly.
    PoweredOff,
    /// The guest was killed.
    Forced,
}

/// Waits for the next command that interrupts a migration or a disk move. Returns `None` if the channel is
/// closed. A lease request does not interrupt: it is deferred, and its export or import retries later.
pub(crate) async fn next_interruption(
    commands: &mut tokio::sync::mpsc::Receiver<Command>,
) -> Option<Command> {
    loop {
        match commands.recv().await? {
            Command::Lease(command) => command.defer(),
            other => return Some(other),
        }
    }
}
