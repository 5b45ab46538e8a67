//! The messages with which a disk export or import leases a VM's disks from the VM's task.

use std::path::PathBuf;

use plasmavmc_client::agent::{TransferItem, TransferRequest, VmSpec};
use plasmavmc_hypervisor::export::{Checkpoint, DiskReader};
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::TransferError;

pub(super) type Reply<T> = oneshot::Sender<Result<T, TransferError>>;

/// A request from a transfer to a VM's task.
#[derive(Debug)]
pub(crate) enum LeaseCommand {
    /// Grants a lease on the disks. For a running guest, also prepares the export.
    Acquire {
        request: Box<TransferRequest>,
        importing: bool,
        done: Reply<LeaseGrant>,
    },
    /// Starts a running guest's export, which fixes its point in time.
    Start {
        checkpoint: Option<Checkpoint>,
        done: Reply<Vec<DiskReader>>,
    },
    /// Reports that a running guest's export has been read completely.
    Complete { done: Reply<()> },
}

impl LeaseCommand {
    /// Replies `Busy` to `Acquire` while the VM's task is moving the VM or a disk. The transfer then retries,
    /// whereas dropping the request would cancel it.
    pub(crate) fn defer(self) {
        if let Self::Acquire { done, .. } = self {
            drop(done.send(Err(TransferError::Busy(
                "the VM or one of its disks is being moved",
            ))));
        }
    }
}

/// The VM task's reply to `Acquire`. To revoke the lease, the task cancels `cancelled` and waits until this
/// value is dropped.
#[derive(Debug)]
pub(crate) struct LeaseGrant {
    pub(crate) spec: VmSpec,
    /// The disks that the lease covers.
    pub(crate) disks: Vec<TransferItem>,
    /// The location of the root disk in the VM's directory. It is set even if the VM boots from a volume.
    pub(crate) root: LayeredDisk,
    /// The directories in which a running guest's export keeps old data.
    pub(crate) scratch_dirs: Vec<PathBuf>,
    pub(crate) running: bool,
    pub(crate) cancelled: CancellationToken,
    /// Never read. Dropping it closes the channel, which tells the VM's task that the lease has been
    /// released.
    pub(crate) _release_signal: mpsc::Receiver<()>,
}
