//! Records which export or import holds the lease on a VM's disks. `disk_lease` grants and revokes it.

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::export::ExportDisk;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The VM task's side of the disk lease.
#[derive(Debug, Default)]
pub(super) struct DiskLeaseState {
    pub(super) holder: Option<LeaseHolder>,
    /// Whether the guest's process is known to have no state left from an export. It is `false` after
    /// adoption, when that is unknown.
    pub(super) is_export_cleaned_up: bool,
}

/// The transfer that holds the lease.
#[derive(Debug)]
pub(super) struct LeaseHolder {
    /// The assignment at the time the lease was granted.
    pub(super) assignment: Assignment,
    /// The disks to export from a running guest.
    pub(super) disks: Vec<ExportDisk>,
    pub(super) running: bool,
    pub(super) importing: bool,
    /// Whether the lease is revoked in favour of any other work on the VM.
    pub(super) is_background: bool,
    pub(super) cancel: CancellationToken,
    /// Closes when the transfer drops its `LeaseGrant`.
    pub(super) release_signal: mpsc::Sender<()>,
}

impl LeaseHolder {
    /// Cancels the transfer, and waits until it has closed the disks.
    pub(super) async fn revoke(&self) {
        self.cancel.cancel();
        self.release_signal.closed().await;
    }
}

impl DiskLeaseState {
    /// Whether a transfer is using the disks, so that nothing else may change them.
    pub(super) fn is_active(&self) -> bool {
        self.holder.is_some()
    }

    /// Waits until the transfer releases the lease. Never completes if there is no lease.
    pub(super) async fn wait_for_release(&mut self) {
        match &self.holder {
            Some(holder) => holder.release_signal.closed().await,
            None => std::future::pending().await,
        }
        self.holder = None;
    }
}
