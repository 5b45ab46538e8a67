//! Arguments of `hearth dns`.

pub(crate) mod import;
pub(crate) mod record;
pub(crate) mod zone;

use std::path::PathBuf;

use clap::Subcommand;
use flashdns_client::dnssec::Algorithm;

use self::import::{ExportArgs, ImportArgs, ImportServerArgs};
use self::record::DnsRecord;
use self::zone::DnsZone;
use crate::cli::labels::{LabelChanges, NewLabels};

#[derive(Subcommand)]
pub(crate) enum Dns {
    /// List zones
    Zones,
    /// Manage primary and secondary zones
    #[command(subcommand)]
    Zone(Box<DnsZone>),
    /// Manage records
    #[command(subcommand)]
    Record(DnsRecord),
    /// Export a zone file; records of running VMs are left out
    Export(ExportArgs),
    /// Replace a zone's records with those of a zone file
    ///
    /// The whole file is validated first. If it has an error, nothing changes.
    Import(ImportArgs),
    /// Import all zones and keys of a BIND or PowerDNS server
    ///
    /// The old server is only read. Each zone is reported with the settings that were not imported.
    ImportServer(ImportServerArgs),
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
        /// From `hearth dns zone history`
        id: String,
    },
    /// Sign a zone (DNSSEC), with new keys or with imported ones
    ///
    /// Resolvers validate it once the parent zone has the DS record; see `hearth dns dnssec show-ds`.
    Sign {
        /// Such as example.com
        zone: String,
        /// Import BIND's key files, such as Kexample.com.+013+12345.private, so that the DS stays valid
        #[arg(long, value_name = "FILE", num_args = 1..)]
        key_file: Vec<PathBuf>,
        /// Import a KSK or combined signing key from PowerDNS's export or Knot's PEM file
        #[arg(long, value_name = "FILE")]
        ksk: Vec<PathBuf>,
        /// Import a ZSK from such a file
        #[arg(long, value_name = "FILE")]
        zsk: Vec<PathBuf>,
    },
    /// Show or choose how a signed zone proves that a name does not exist
    Denial {
        /// Such as example.com
        zone: String,
        /// The kind of proof to use from now on
        #[arg(value_enum)]
        mode: Option<DenialChoice>,
        /// Extra iterations of the NSEC3 hash; RFC 9276 recommends none
        #[arg(long, requires = "mode")]
        iterations: Option<u16>,
        /// NSEC3 salt in hexadecimal; RFC 9276 recommends none
        #[arg(long, requires = "mode")]
        salt: Option<String>,
        /// Answer with the zone's NSEC or NSEC3 chain: faster, but anyone can list its names or their hashes
        #[arg(long, requires = "mode")]
        chain: bool,
    },
    /// Show a signed zone's algorithm, or start an algorithm rollover
    ///
    /// The rollover takes about eleven days, and waits for `hearth dns dnssec show-ds --seen` after the eighth. Upgrade all nodes first:
    /// earlier releases cannot serve the zone meanwhile.
    Algorithm {
        /// Such as example.com
        zone: String,
        /// rsasha256, rsasha512, ecdsap256sha256, ecdsap384sha384, ed25519, or its number
        #[arg(value_parser = parse_algorithm)]
        algorithm: Option<Algorithm>,
    },
    /// Write a signed zone's public and private keys as BIND key files
    ExportKeys {
        /// Such as example.com
        zone: String,
        /// Where to write them; it is created if necessary
        directory: PathBuf,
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
    /// A ZSK rollover completes by itself. A KSK rollover waits for `hearth dns dnssec show-ds --seen`.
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

fn parse_algorithm(text: &str) -> Result<Algorithm, String> {
    for algorithm in Algorithm::ALL.iter().copied() {
        if text.eq_ignore_ascii_case(&algorithm.name()) || text.parse() == Ok(algorithm.number()) {
            return Ok(algorithm);
        }
    }
    let names: Vec<_> = Algorithm::ALL.iter().copied().map(Algorithm::name).collect();
    Err(format!("use one of {}", names.join(", ")))
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum RollRole {
    /// The key-signing key, which the parent zone's DS refers to
    Ksk,
    /// The zone-signing key
    Zsk,
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum DenialChoice {
    /// One NSEC record and NOERROR (RFC 9824)
    Compact,
    /// NSEC records and NXDOMAIN
    Nsec,
    /// NSEC3 records and NXDOMAIN
    Nsec3,
}

#[derive(Subcommand)]
pub(crate) enum DnsKey {
    /// List your keys
    List,
    /// Create a TSIG key with your permissions; the secret is shown once
    Create {
        /// A domain name, such as office.example
        name: String,
        /// hmac-sha256, hmac-sha384 or hmac-sha512; for older clients hmac-sha224, hmac-sha1 or hmac-md5
        #[arg(long, default_value = "hmac-sha256")]
        algorithm: String,
        /// Read the base64 secret from standard input instead of generating one
        #[arg(long)]
        secret_stdin: bool,
        /// Allow zone transfers
        #[arg(long)]
        transfer: bool,
        /// Grant nothing until a zone lists the key in an option such as --transfer-keys or --update-keys
        #[arg(long)]
        listed_only: bool,
        /// Limit the key to the zones of the project
        #[arg(long)]
        project_only: bool,
        /// Limit the key to these zones, separated by commas
        #[arg(long, alias = "zone", value_delimiter = ',', value_name = "ZONE")]
        zones: Vec<String>,
        /// Limit changes to these names, separated by commas, such as '*.lab.example.com' or '_acme-challenge.*.example.com'
        #[arg(long, value_delimiter = ',', value_name = "NAME")]
        names: Vec<String>,
        /// Limit changes to these record types, separated by commas, such as TXT
        #[arg(long, value_delimiter = ',', value_name = "TYPE")]
        types: Vec<String>,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Show a key, without its secret
    Show {
        /// The key's name
        name: String,
    },
    /// Change a key's labels
    Update {
        name: String,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Delete a key
    Delete { name: String },
}
