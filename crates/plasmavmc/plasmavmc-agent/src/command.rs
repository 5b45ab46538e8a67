//! Requests to a VM's task other than assignments.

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
    /// Lend the disks to an export or import.
    Lease(crate::transfer::LeaseCommand),
    /// Link the disks of a new VM to this one's.
    Clone {
        request: Box<crate::vm::CloneRequest>,
        done: oneshot::Sender<Result<(), String>>,
    },
    /// Reset the guest if it runs in this epoch.
    Reset {
        epoch: u64,
        done: oneshot::Sender<Result<(), String>>,
    },
}

/// How a guest was stopped for [`Command::Hold`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopOutcome {
    /// It was not running.
    WasOff,
    /// It shut down cleanly.
    SwitchedOff,
    /// It was killed.
    Forced,
}

/// The next command that interrupts a migration or a move. A transfer is turned away instead, and tries again.
pub(crate) async fn interruption(commands: &mut tokio::sync::mpsc::Receiver<Command>) -> Option<Command> {
    loop {
        match commands.recv().await? {
            Command::Lease(command) => command.defer(),
            other => return Some(other),
        }
    }
}
