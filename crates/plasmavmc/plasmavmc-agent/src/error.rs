//! Errors of VM, volume and migration steps. Users see their text as the status reason.

use std::io;

use plasmavmc_hypervisor::HypervisorError;

use crate::fencing::FencingError;
use crate::images::ImageError;
use crate::journal::JournalError;
use crate::net::NetError;
use crate::volumes::VolumeError;

/// Why a step of a VM failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VmError {
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Net(#[from] NetError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Fencing(#[from] FencingError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error("{0}")]
    Spec(String),
    #[error("the guest has not released NIC {0}, which is disconnected; a reboot removes it")]
    NicNotReleased(u8),
    #[error("the hypervisor process exited unexpectedly")]
    ProcessExited,
    #[error("{0}")]
    Crashed(&'static str),
    #[error("the guest shut down; its restart policy is `always`")]
    GuestPoweredOff,
    #[error("{0}; it is started again, and `hearth vm logs` shows its output")]
    CommandFailed(String),
}

/// Why a migration, a move or a replication failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrationError {
    #[error("this agent has no certificate")]
    NoIdentity,
    #[error("invalid node address `{0}`")]
    Address(String),
    #[error("the connection between the nodes failed")]
    Io(#[source] io::Error),
    #[error("the other node closed the connection")]
    Disconnected,
    #[error("{0} timed out")]
    Timeout(&'static str),
    #[error(transparent)]
    NoProgress(#[from] plasmavmc_core::storage::NoProgress),
    #[error(transparent)]
    Machine(#[from] HypervisorError),
    #[error("the other node: {0}")]
    Refused(String),
    #[error(
        "the other node runs an older version of Hearth that cannot give the guest its NoCloud drive; upgrade that node first"
    )]
    OlderAgent,
    #[error("the hypervisor aborted the migration: {0}")]
    Aborted(String),
    #[error("cancelled by another request for the VM")]
    Cancelled,
    #[error("cannot {action} `{}`", .path.display())]
    File {
        action: &'static str,
        path: std::path::PathBuf,
        source: io::Error,
    },
    #[error(
        "the other node runs an older version of Hearth that cannot take the VM's snapshots; upgrade that node first"
    )]
    NoFileTransfer,
    #[error("the replica was changed, damaged or deleted during the migration; try again")]
    ReplicaChanged,
    #[error("the VM is running or about to start")]
    NotStopped,
    #[error("the guest was lost after it had arrived")]
    Lost,
}

impl From<io::Error> for MigrationError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
                Self::Disconnected
            }
            _ => Self::Io(error),
        }
    }
}
