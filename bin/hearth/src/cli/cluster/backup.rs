//! Arguments of `hearth cluster backup` and `hearth cluster restore`.
//!
//! `./hearth` is the script in a source checkout that builds and runs this program, and `tiny` is the
//! built-in guest image.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use hearth_types::Name;

use crate::cli::backup::{RetentionOptions, TargetLocation};

#[derive(Subcommand)]
pub(crate) enum ClusterBackup {
    /// Back up Chainfire, keys, node specs, databases, the audit log and images, and verify the backup
    Create {
        /// Backup target (default: the only one)
        #[arg(long)]
        target: Option<String>,
        /// Include the disks of all VMs, and all volumes
        #[arg(long)]
        disks: bool,
        /// Free text to store with the backup
        #[arg(long, default_value = "", hide_default_value = true)]
        description: String,
        /// Wait until the backup is complete
        #[arg(long)]
        wait: bool,
    },
    /// List this cluster's backups
    List,
    /// Show a cluster backup
    Show {
        /// Id of the backup
        backup: String,
    },
    /// Read a cluster backup back and check all of it
    Verify {
        /// Id of the backup
        backup: String,
    },
    /// Delete a cluster backup
    Delete {
        /// Id of the backup
        backup: String,
    },
    /// Show the schedule and the recent runs
    Status,
    /// Cancel the running backup or verification
    Cancel,
    /// Set or delete the schedule of cluster backups
    #[command(subcommand)]
    Schedule(ClusterSchedule),
}

#[derive(Subcommand)]
pub(crate) enum ClusterSchedule {
    /// Create or replace the schedule
    Set {
        /// When to run, in UTC: hourly, daily, weekly, "daily 02:30", or cron fields such as "30 2 * * mon-fri"
        #[arg(long, alias = "cron", value_name = "WHEN")]
        schedule: String,
        /// Backup target (default: the only one)
        #[arg(long)]
        target: Option<String>,
        /// Include the disks of all VMs, and all volumes
        #[arg(long)]
        disks: bool,
        #[command(flatten)]
        keep: RetentionOptions,
    },
    /// Delete the schedule; its backups are kept
    Delete,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SharedVolumes {
    /// The shared storage has survived; leave its volumes as they are
    Keep,
    /// Overwrite them with the backup's data
    Restore,
}

#[derive(Args)]
pub(crate) struct ClusterRestore {
    /// Id of the backup (default: the newest, unless it is partial or an older one holds more)
    pub(crate) backup: Option<String>,
    #[command(flatten)]
    pub(crate) location: TargetLocation,
    /// Only list the cluster backups in the repository
    #[arg(long, conflicts_with = "backup")]
    pub(crate) list: bool,
    /// This machine's address (default: that of the node that it replaces)
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
    /// The control-plane node that this machine replaces (default: the cluster's first)
    #[arg(long)]
    pub(crate) node: Option<Name>,
    /// Restore the VMs and volumes of all nodes onto this machine
    #[arg(long)]
    pub(crate) single_node: bool,
    /// Rehearse beside the live cluster: guests stay stopped and get no network, and no backup repository or shared storage is written
    #[arg(long)]
    pub(crate) drill: bool,
    /// What to do with `shared` and `rbd` volumes. Required if their storage may have survived
    #[arg(long, value_name = "ACTION")]
    pub(crate) shared_volumes: Option<SharedVolumes>,
    /// Revoke all API keys and client secrets, instead of making those in the backup valid again
    #[arg(long)]
    pub(crate) revoke_credentials: bool,
    /// File of the image `tiny` (./hearth makes it and passes it)
    #[arg(long, env = "HEARTH_TINY_IMAGE", hide = true)]
    pub(crate) tiny_image: Option<PathBuf>,
}
