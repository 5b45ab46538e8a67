//! Arguments of `hearth db`.
//!
//! A database is a keyspace of FlareDB, Hearth's TiKV-compatible key-value store. `DEFAULT` is the keyspace
//! of clients that name none.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use hearth_types::Name;

use super::quota::{Limit, count_limit, size_limit};
use super::values::{self, seconds, size};
use crate::cli::labels::{LabelChanges, NewLabels};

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
        /// Duration; 0 resumes scheduling
        #[arg(long, default_value_t = 600, value_name = "DURATION", value_parser = values::duration::<u32>)]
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
        /// How long overwritten versions stay readable, such as 3h (default: the cluster's setting)
        #[arg(long, value_name = "DURATION", value_parser = parse_gc_life_time)]
        gc_life_time: Option<u64>,
        /// Owning project (default: none, so only cluster-wide roles apply)
        #[arg(long)]
        project: Option<Name>,
        /// Also allow this certificate identity, such as `node/node01` (repeatable)
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// List databases and their sizes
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
    /// Change a database's quotas, GC life time, project, access or labels
    Set {
        /// Its name
        name: Name,
        /// Size quota, such as 10GiB, or none
        #[arg(long, value_name = "SIZE", value_parser = size_limit)]
        quota_bytes: Option<Limit>,
        /// Rate limit in requests per second, or none
        #[arg(long, value_name = "N", value_parser = count_limit)]
        quota_rps: Option<Limit>,
        /// How long overwritten versions stay readable, such as 3h, or default
        #[arg(long, value_name = "DURATION", value_parser = parse_gc_life_time)]
        gc_life_time: Option<u64>,
        /// Move it to another project; this revokes its client certificates
        #[arg(long)]
        project: Option<Name>,
        /// Revoke all client certificates, and the access granted with --identity
        #[arg(long)]
        revoke_credentials: bool,
        /// Replace the certificate identities that have access (repeatable)
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
        #[command(flatten)]
        labels: LabelChanges,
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
    /// Copy the keys of a TiKV or FlareDB cluster into a database; run it again to resume
    Import(DbImport),
    /// Print the value of a key
    Get(DbKey),
    /// Set the value of a key
    Put {
        #[command(flatten)]
        key: DbKey,
        /// The value (default: standard input, byte for byte)
        value: Option<OsString>,
        /// Expire a raw key after this time, such as 30m
        #[arg(long, value_name = "DURATION", value_parser = seconds)]
        ttl: Option<u64>,
    },
    /// List keys and values in key order
    Scan(DbScan),
    /// Delete a database and its data, or with KEY only that key
    Delete {
        /// The database
        name: String,
        /// Delete only this key. Scripts should use `hearth db key delete`, which cannot delete the database
        key: Option<OsString>,
        /// The kind of the key (default: raw)
        #[arg(long, requires = "key")]
        mode: Option<KeyMode>,
        /// The key is in hexadecimal
        #[arg(long, requires = "key")]
        hex: bool,
    },
    /// Delete a key and its value
    DeleteKey(DbKey),
}

/// Parses a GC life time into seconds. `default` becomes 0, which selects the cluster's setting.
fn parse_gc_life_time(text: &str) -> Result<u64, String> {
    if text == "default" {
        return Ok(0);
    }
    let life_time_s = seconds(text)?;
    if life_time_s == 0 {
        return Err("use at least 1s, or default".to_owned());
    }
    Ok(life_time_s)
}

#[derive(Clone, Copy, Default, ValueEnum)]
pub(crate) enum KeyMode {
    /// Keys of TiKV's raw clients
    #[default]
    Raw,
    /// Keys of TiKV's transactional clients, such as JuiceFS
    Txn,
}

#[derive(Args)]
pub(crate) struct DbKeys {
    /// The database; on a machine with the cluster's keys also DEFAULT
    pub(crate) name: String,
    /// The kind of keys; the two are separate
    #[arg(long, default_value = "raw")]
    pub(crate) mode: KeyMode,
    /// Keys and values are in hexadecimal, in arguments and in the output
    #[arg(long)]
    pub(crate) hex: bool,
}

#[derive(Args)]
pub(crate) struct DbKey {
    #[command(flatten)]
    pub(crate) keys: DbKeys,
    /// The key
    pub(crate) key: OsString,
}

#[derive(Args)]
pub(crate) struct DbScan {
    #[command(flatten)]
    pub(crate) keys: DbKeys,
    /// Only keys with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<OsString>,
    /// Only keys after this one
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<OsString>,
    /// Maximum number of keys
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,
    /// Leave out the values
    #[arg(long)]
    pub(crate) keys_only: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SourceApi {
    /// API V1, TiKV's default; TTLs are not copied
    V1,
    /// API V1 with enable-ttl. Use it only on such a cluster: asking another one for a TTL can crash its stores
    V1ttl,
    /// API V2, with keyspaces
    V2,
}

#[derive(Args)]
pub(crate) struct DbImport {
    /// The database; created if it does not exist
    pub(crate) name: String,
    /// The source's placement drivers, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub(crate) from: Vec<String>,
    /// The kind of keys that the source's programs use
    #[arg(long)]
    pub(crate) mode: KeyMode,
    /// The source's API version
    #[arg(long, default_value = "v1")]
    pub(crate) api: SourceApi,
    /// The source's keyspace, with --api v2 (default: DEFAULT)
    #[arg(long)]
    pub(crate) keyspace: Option<String>,
    /// Only keys with this prefix; the database's other keys are left alone
    #[arg(long)]
    pub(crate) prefix: Option<OsString>,
    /// The prefix is in hexadecimal
    #[arg(long, requires = "prefix")]
    pub(crate) hex: bool,
    /// Overwrite keys that differ from the source, and delete those that it does not have
    #[arg(long)]
    pub(crate) sync: bool,
    /// The source's CA certificate (default: connect without TLS)
    #[arg(long, value_name = "FILE")]
    pub(crate) from_ca: Option<PathBuf>,
    /// A client certificate for the source
    #[arg(long, value_name = "FILE", requires_all = ["from_ca", "from_key"])]
    pub(crate) from_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    pub(crate) from_key: Option<PathBuf>,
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
