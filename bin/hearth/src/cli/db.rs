//! Arguments of `hearth db` and `hearth metrics`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;

use super::quota::{Limit, count_limit, size_limit};

use super::values::{seconds, size};

#[derive(Subcommand)]
pub(crate) enum Db {
    /// Show FlareDB's stores and keyspaces
    Status {
        /// Also list every region
        #[arg(long)]
        regions: bool,
    },
    /// Pause the placement driver's scheduling of a region
    LeaveAlone {
        /// The region's number
        region: u64,
        /// Duration in seconds; 0 resumes scheduling
        #[arg(long, value_name = "SECONDS", default_value_t = 600)]
        seconds: u32,
    },
    /// Give up lost stores, so that the regions without a quorum serve again
    ///
    /// Each such region continues from a remaining replica, or empty if it has none. Without --yes, only shows the plan.
    Recover {
        /// A lost store, by ID or name (repeatable; default: all that are not responding)
        #[arg(long)]
        store: Vec<String>,
        /// Carry out the plan. This cannot be undone
        #[arg(long)]
        yes: bool,
    },
    /// Drain and remove stores
    #[command(subcommand)]
    Store(DbStore),
    /// Create a database
    Create {
        /// Its name, also the keyspace's: a-z, 0-9 and -
        name: Name,
        /// Size quota, such as 10GiB (default: unlimited)
        #[arg(long, value_name = "SIZE", value_parser = size)]
        quota_bytes: Option<u64>,
        /// Rate limit in requests per second
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        quota_rps: Option<u64>,
        /// Owning project (default: none, so only cluster-wide roles apply)
        #[arg(long)]
        project: Option<Name>,
        /// Also allow this certificate identity, such as `node/node01` (repeatable)
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
    },
    /// List databases and their sizes
    #[command(visible_alias = "ls")]
    List,
    /// Show one database
    Show {
        /// Its name
        name: Name,
    },
    /// Issue a client certificate for a database
    Credentials {
        /// The database's name
        name: Name,
        /// Validity in days, 1 to 365
        #[arg(long, default_value_t = 30)]
        days: u32,
        /// Output directory
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        out: PathBuf,
    },
    /// Change a database's quotas, project or access
    Set {
        /// Its name
        name: Name,
        /// Size quota, such as 10GiB, or none
        #[arg(long, value_name = "SIZE", value_parser = size_limit)]
        quota_bytes: Option<Limit>,
        /// Rate limit in requests per second, or none
        #[arg(long, value_name = "N", value_parser = count_limit)]
        quota_rps: Option<Limit>,
        /// Move it to another project; this revokes its client certificates
        #[arg(long)]
        project: Option<Name>,
        /// Revoke all client certificates, and the access granted with --identity
        #[arg(long)]
        revoke_credentials: bool,
        /// Replace the certificate identities that have access (repeatable)
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
    },
    /// Write a consistent online backup of a database to a file
    Backup {
        /// Its name; also DEFAULT
        name: String,
        /// The file
        file: PathBuf,
    },
    /// Verify a backup and show its contents
    BackupStatus {
        /// The file
        file: PathBuf,
    },
    /// Restore a backup into a new or empty database; run it again to resume
    Restore {
        /// The database; created if it does not exist
        name: String,
        /// The file
        file: PathBuf,
    },
    /// Delete a database and its data
    #[command(visible_alias = "rm")]
    Delete {
        /// Its name
        name: Name,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum DbStore {
    /// Move a store's replicas to other stores, even if it is down
    Drain {
        /// Its name or number
        store: String,
        /// Wait until it is empty
        #[arg(long)]
        wait: bool,
    },
    /// Allow replicas on a drained store again
    Undrain {
        /// Its name or number
        store: String,
    },
    /// Remove a drained store permanently
    Remove {
        /// Its name or number
        store: String,
    },
}

#[derive(Args)]
pub(crate) struct Metrics {
    /// Metric name; counters are shown as a rate per second
    pub(crate) name: Option<String>,
    /// How far back, such as 15m or 2d
    #[arg(long, default_value = "1h", value_parser = seconds)]
    pub(crate) since: u64,
}
