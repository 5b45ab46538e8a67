//! Arguments of `hearth vm snapshot` and `hearth vm clone`.

use clap::{Args, Subcommand};

use crate::cli::labels::{LabelChanges, NewLabels};
use crate::cli::wait::Wait;

#[derive(Args)]
pub(crate) struct SnapshotName {
    /// Name of the VM
    pub(crate) vm: String,
    /// Name of the snapshot
    pub(crate) snapshot: String,
}

#[derive(Subcommand)]
pub(crate) enum VmSnapshot {
    /// Capture a VM's disks, firmware state and settings
    Create {
        #[command(flatten)]
        name: SnapshotName,
        /// A note, such as the reason for the snapshot
        #[arg(long)]
        description: Option<String>,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// List a VM's snapshots
    List {
        /// Name of the VM
        vm: String,
    },
    /// Show a snapshot
    Show(SnapshotName),
    /// Change a snapshot's labels
    Update {
        #[command(flatten)]
        name: SnapshotName,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Return a VM to a snapshot, discarding its present state; a running VM is restarted
    #[command(alias = "restore")]
    Rollback {
        #[command(flatten)]
        name: SnapshotName,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete a snapshot and reclaim its space
    Delete {
        #[command(flatten)]
        name: SnapshotName,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Args)]
pub(crate) struct VmClone {
    /// Name of the VM to clone
    pub(crate) vm: String,
    /// Name of the new VM
    pub(crate) new: String,
    /// Clone this snapshot instead of the VM's present state
    #[arg(long)]
    pub(crate) snapshot: Option<String>,
    /// Leave the clone stopped
    #[arg(long)]
    pub(crate) no_start: bool,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
