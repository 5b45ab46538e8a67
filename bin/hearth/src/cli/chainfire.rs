//! Arguments of `hearth chainfire`.
//!
//! Chainfire is the etcd-compatible store of the cluster's state. A standalone member runs outside a Hearth
//! cluster.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Args)]
pub(crate) struct Chainfire {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Args)]
pub(crate) struct Connection {
    /// `HOST:PORT` of a member, or the URL of a standalone one (repeatable; default: this machine's cluster)
    #[arg(long, global = true, value_delimiter = ',')]
    pub(crate) endpoint: Vec<String>,
    /// CA certificate of standalone members
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// Client certificate for standalone members
    #[arg(long, global = true, value_name = "FILE", requires_all = ["key", "cacert"])]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(long, global = true, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// etcd user name, if authentication is enabled
    #[arg(long, global = true, value_name = "NAME", requires = "password_file")]
    pub(crate) user: Option<String>,
    /// File with the password of --user
    #[arg(long, global = true, value_name = "FILE", requires = "user")]
    pub(crate) password_file: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show each member's role, progress, size and disk latency
    Status,
    /// Manage members
    #[command(subcommand)]
    Member(Member),
    /// Write a verified backup to a file
    Backup {
        file: PathBuf,
        /// Name or ID of the member to back up (default: any)
        #[arg(long)]
        member: Option<String>,
    },
    /// Write a snapshot that etcd can restore
    Export {
        file: PathBuf,
        /// Convert this backup (default: take a new one)
        #[arg(long, value_name = "FILE")]
        backup: Option<PathBuf>,
    },
    /// Verify a backup or an etcd snapshot and show its contents
    BackupStatus { file: PathBuf },
    /// Restore a backup or an etcd snapshot into new data directories
    Restore(Restore),
    /// Inspect the data directories of stopped members
    Inspect {
        /// A member's configuration file (repeatable; default: all on this machine)
        #[arg(long)]
        config: Vec<PathBuf>,
    },
    /// Rebuild the cluster from a surviving member after losing quorum for good
    Recover(Recover),
    /// Transfer leadership to another member
    MoveLeader {
        /// Name or id
        member: String,
    },
    /// Manage alarms
    #[command(subcommand)]
    Alarm(Alarm),
    /// Compact history before a revision
    Compact {
        /// The oldest revision to keep (default: the current one)
        revision: Option<i64>,
    },
    /// Free the disk space of compacted history now, instead of within minutes
    Defrag,
    /// Compare all members' state hashes at one revision
    Hash,
}

#[derive(Subcommand)]
pub(crate) enum Member {
    /// List the members
    List,
    /// Add a member
    Add {
        /// Peer URL: `https://HOST:PORT`
        peer_url: String,
        /// Add it as a non-voting learner (recommended: add, wait, promote)
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member permanently
    Remove {
        /// Name or id
        member: String,
    },
    /// Promote a learner to a voting member
    Promote {
        /// Name or id
        member: String,
    },
    /// Change a member's peer URL
    Update {
        /// Name or id
        member: String,
        /// Peer URL: `https://HOST:PORT`
        peer_url: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum Alarm {
    /// List active alarms
    List,
    /// Clear the alarms whose cause is gone
    Disarm,
}

#[derive(Args)]
pub(crate) struct Restore {
    pub(crate) file: PathBuf,
    /// A member's configuration file (repeatable; default: all on this machine)
    #[arg(long)]
    pub(crate) config: Vec<PathBuf>,
    /// Amount to add to the revision, so that watchers notice the restore (default: 1000000; 0 for an etcd snapshot)
    #[arg(long)]
    pub(crate) bump_revision: Option<u32>,
    /// Accept an etcd database without a checksum, as copied from its data directory
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
    /// Cluster token: distinguishes restores of the same file; use the same on all members
    #[arg(long)]
    pub(crate) token: Option<String>,
}

#[derive(Args)]
pub(crate) struct Recover {
    /// A new member's configuration file (repeatable; default: all on this machine)
    #[arg(long)]
    pub(crate) config: Vec<PathBuf>,
    /// Use this member's data (default: the most up-to-date member's)
    #[arg(long)]
    pub(crate) survivor: Option<String>,
    /// Amount to add to the revision, so that watchers notice the restore
    #[arg(long)]
    pub(crate) bump_revision: Option<u32>,
    /// Recover even if a majority appears to be alive
    #[arg(long)]
    pub(crate) force: bool,
    /// Show what would be used, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
}
