//! Arguments of `hearth db` and `hearth metrics`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hearth_types::Name;

use super::quota::{Limit, count_limit, size_limit};

use super::values::{seconds, size};

#[derive(Subcommand)]
pub(crate) enum Db {
    /// Shows the database's stores and keyspaces, as the operator of this machine
    Status {
        /// Every region, too
        #[arg(long)]
        regions: bool,
    },
    /// Has the placement driver leave a region alone for a while: what `hearth db status` says that it plans is not done
    LeaveAlone {
        /// The region's number
        region: u64,
        /// For how many seconds; 0 ends it
        #[arg(long, value_name = "SECONDS", default_value_t = 600)]
        seconds: u32,
    },
    /// Takes stores out in good order
    #[command(subcommand)]
    Store(DbStore),
    /// Makes a database, as the operator of this machine
    Create {
        /// Its name, also the keyspace's: a-z, 0-9 and -
        name: Name,
        /// How much it may hold, such as 10GiB; without it there is no limit
        #[arg(long, value_name = "SIZE", value_parser = size)]
        quota_bytes: Option<u64>,
        /// How many requests a second it takes
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        quota_rps: Option<u64>,
        /// The project whose people and service accounts use it; without one only roles on the whole cluster count
        #[arg(long)]
        project: Option<Name>,
        /// Who else reaches it: path of a certificate's identity, such as `node/node01`; may be repeated
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
    },
    /// Lists the databases with what they hold
    #[command(visible_alias = "ls")]
    List,
    /// Shows one database
    Show {
        /// Its name
        name: Name,
    },
    /// Gets a client's certificate for a database from Aegis, and prints how to use it
    Credentials {
        /// The database's name
        name: Name,
        /// How long it is valid, 1 to 365
        #[arg(long, default_value_t = 30)]
        days: u32,
        /// Folder for the files
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        out: PathBuf,
    },
    /// Changes a database's limits, or who reaches it
    Set {
        /// Its name
        name: Name,
        /// How much it may hold, such as 10GiB, or none
        #[arg(long, value_name = "SIZE", value_parser = size_limit)]
        quota_bytes: Option<Limit>,
        /// How many requests a second it takes, or none
        #[arg(long, value_name = "N", value_parser = count_limit)]
        quota_rps: Option<Limit>,
        /// Gives it to another project; the certificates of its clients end
        #[arg(long)]
        project: Option<Name>,
        /// Ends all certificates of its clients at once, and takes it from who was named with --identity
        #[arg(long)]
        revoke_credentials: bool,
        /// Who else reaches it from now on, instead of those who did; may be repeated
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
    },
    /// Writes what a database holds at this moment into a file, while it is used
    Backup {
        /// Its name; also DEFAULT
        name: String,
        /// The file
        file: PathBuf,
    },
    /// Checks a backup from end to end and shows what it holds
    BackupStatus {
        /// The file
        file: PathBuf,
    },
    /// Fills a new or empty database from a backup; after an interruption the same command goes on
    Restore {
        /// The database; made if there is none
        name: String,
        /// The file
        file: PathBuf,
    },
    /// Deletes a database with everything in it
    #[command(visible_alias = "rm")]
    Delete {
        /// Its name
        name: Name,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum DbStore {
    /// Moves a store's replicas to the others, while everything is used; also those of a store that is dead
    Drain {
        /// Its name or number
        store: String,
        /// Wait until it is empty
        #[arg(long)]
        wait: bool,
    },
    /// Lets a drained store take replicas again
    Undrain {
        /// Its name or number
        store: String,
    },
    /// Forgets a store that is drained and empty, for good
    Remove {
        /// Its name or number
        store: String,
    },
}

#[derive(Args)]
pub(crate) struct Metrics {
    /// The metric; of one that only grows, people see by how much a second
    pub(crate) name: Option<String>,
    /// How far back, such as 15m or 2d
    #[arg(long, default_value = "1h", value_parser = seconds)]
    pub(crate) since: u64,
}
