//! Arguments of `hearth dns`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Subcommand)]
pub(crate) enum Dns {
    /// Lists the zones that you may see
    Zones,
    /// Zones that are kept elsewhere, copied by FlashDNS as their secondary
    #[command(subcommand)]
    Zone(DnsZone),
    /// Prints a zone's stored records as a zone file; those of running VMs are not in it
    Export {
        /// Such as default.hearth.internal
        zone: String,
        /// Write to this file instead
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Replaces a zone's stored records by those of a zone file
    ///
    /// The file is checked as a whole first: with anything wrong in it, nothing is changed.
    Import {
        /// Such as default.hearth.internal
        zone: String,
        /// The zone file; - reads standard input
        file: PathBuf,
        /// Change nothing: say what would change
        #[arg(long)]
        dry_run: bool,
    },
    /// Keys that sign zone transfers (TSIG)
    #[command(subcommand)]
    Key(DnsKey),
    /// Shows who changed which records of a zone, when, and what stood there before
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
    /// Takes a change of a zone's records back, as a whole, when nothing of it was changed again since
    Undo {
        zone: String,
        /// From `hearth dns history`
        id: String,
    },
    /// Signs a zone (DNSSEC): the domain or a reverse zone
    ///
    /// Nobody relies on the signatures before the zone above has the DS, see `hearth dns ds`.
    Sign {
        /// Such as hearth.internal
        zone: String,
    },
    /// Shows the keys of a signed zone
    Keys { zone: String },
    /// Prints the DS records that the zone above shall have, or notes that it has them
    Ds {
        zone: String,
        /// The zone above has the DS with this tag, and no other
        #[arg(long, value_name = "TAG", conflicts_with = "gone")]
        seen: Option<u16>,
        /// The zone above has no DS any more
        #[arg(long)]
        gone: bool,
    },
    /// Makes a key that will follow the one in use
    ///
    /// A zone-signing key does so by itself. A key-signing key waits until its DS was seen, see `hearth dns ds --seen`.
    Roll {
        zone: String,
        /// Which key
        #[arg(value_enum)]
        key: RollRole,
    },
    /// Begins to unsign a zone; the DS in the zone above has to go first
    Unsign {
        zone: String,
        /// At once; while the zone above has a DS, validating resolvers find no name of the zone
        #[arg(long)]
        force: bool,
    },
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum RollRole {
    /// The key-signing key, which the zone above refers to
    Ksk,
    /// The zone-signing key
    Zsk,
}

#[derive(Subcommand)]
pub(crate) enum DnsZone {
    /// Copies a zone from other servers and answers from the copy; changes follow by themselves
    Create {
        /// Such as office.example
        name: String,
        /// Address of a server that has the zone, such as 192.0.2.1 or 192.0.2.1:5300; several with commas
        #[arg(long, required = true, value_delimiter = ',', value_name = "ADDRESS")]
        primaries: Vec<String>,
        /// Ask with this key, see `hearth dns key create --secret-stdin`
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
        /// It is a catalog zone (RFC 9432): copy the zones that it lists, too
        #[arg(long)]
        catalog: bool,
    },
    /// Copies it no longer
    #[command(visible_alias = "rm")]
    Delete {
        /// Such as office.example
        name: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum DnsKey {
    /// Lists your keys
    List,
    /// Makes a key with your rights; its secret is shown this once
    Create {
        /// A domain name, such as office.example
        name: String,
        /// hmac-sha256, hmac-sha384 or hmac-sha512
        #[arg(long, default_value = "hmac-sha256")]
        algorithm: String,
        /// Read the secret, in base64, from standard input instead of making one up
        #[arg(long)]
        secret_stdin: bool,
        /// Let it transfer whole zones
        #[arg(long)]
        transfer: bool,
    },
    /// Deletes a key
    Delete { name: String },
}
