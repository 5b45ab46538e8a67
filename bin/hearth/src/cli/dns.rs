//! Arguments of `hearth dns`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Subcommand)]
pub(crate) enum Dns {
    /// List zones
    Zones,
    /// Manage secondary zones
    #[command(subcommand)]
    Zone(DnsZone),
    /// Export a zone file; records of running VMs are left out
    Export {
        /// Such as default.hearth.internal
        zone: String,
        /// Write to this file instead
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Replace a zone's records with those of a zone file
    ///
    /// The whole file is validated first. If it has an error, nothing changes.
    Import {
        /// Such as default.hearth.internal
        zone: String,
        /// The zone file; - reads standard input
        file: PathBuf,
        /// Show what would change
        #[arg(long)]
        dry_run: bool,
    },
    /// Manage TSIG keys
    #[command(subcommand)]
    Key(DnsKey),
    /// Show a zone's change history
    History {
        /// Such as default.hearth.internal
        zone: String,
        /// How many changes, newest first; at most 100
        #[arg(long, default_value_t = 20)]
        limit: u32,
        /// Only changes older than this one
        #[arg(long, value_name = "ID")]
        before: Option<String>,
    },
    /// Revert a change, unless its records have changed again
    Undo {
        zone: String,
        /// From `hearth dns history`
        id: String,
    },
    /// Sign the cluster's domain or a reverse zone (DNSSEC)
    ///
    /// Resolvers validate it once the parent zone has the DS record; see `hearth dns ds`.
    Sign {
        /// Such as hearth.internal
        zone: String,
    },
    /// Show the keys of a signed zone
    Keys { zone: String },
    /// Print the DS records for the parent zone, or confirm that it has them
    Ds {
        zone: String,
        /// Confirm that the parent zone has only the DS with this key tag
        #[arg(long, value_name = "TAG", conflicts_with = "gone")]
        seen: Option<u16>,
        /// Confirm that the parent zone has no DS
        #[arg(long)]
        gone: bool,
    },
    /// Start a key rollover
    ///
    /// A ZSK rollover completes by itself. A KSK rollover waits for `hearth dns ds --seen`.
    Roll {
        zone: String,
        /// Which key
        #[arg(value_enum)]
        key: RollRole,
    },
    /// Stop signing a zone, once its DS is removed from the parent zone
    Unsign {
        zone: String,
        /// Stop now; validating resolvers fail for as long as the parent zone has a DS
        #[arg(long)]
        force: bool,
    },
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum RollRole {
    /// The key-signing key, which the parent zone's DS refers to
    Ksk,
    /// The zone-signing key
    Zsk,
}

#[derive(Subcommand)]
pub(crate) enum DnsZone {
    /// Create a secondary zone
    Create {
        /// Such as office.example
        name: String,
        /// Primary servers, separated by commas, such as 192.0.2.1 or 192.0.2.1:5300
        #[arg(long, required = true, value_delimiter = ',', value_name = "ADDRESS")]
        primaries: Vec<String>,
        /// TSIG key for transfers; see `hearth dns key create --secret-stdin`
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
        /// Treat it as a catalog zone (RFC 9432) and also transfer its member zones
        #[arg(long)]
        catalog: bool,
    },
    /// Delete a secondary zone
    #[command(visible_alias = "rm")]
    Delete {
        /// Such as office.example
        name: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum DnsKey {
    /// List your keys
    List,
    /// Create a TSIG key with your permissions; the secret is shown once
    Create {
        /// A domain name, such as office.example
        name: String,
        /// hmac-sha256, hmac-sha384 or hmac-sha512
        #[arg(long, default_value = "hmac-sha256")]
        algorithm: String,
        /// Read the base64 secret from standard input instead of generating one
        #[arg(long)]
        secret_stdin: bool,
        /// Allow zone transfers
        #[arg(long)]
        transfer: bool,
    },
    /// Delete a key
    Delete { name: String },
}
