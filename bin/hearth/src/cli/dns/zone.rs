//! Arguments of `hearth dns zone`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::import::{ExportArgs, ImportArgs};
use crate::cli::labels::{LabelChanges, NewLabels};

#[derive(Subcommand)]
pub(crate) enum DnsZone {
    /// List zones
    List,
    /// Show a zone
    Show {
        /// Such as example.com, example.com@PROJECT for a private zone, or example.com@PROJECT:VIEW
        name: String,
    },
    /// Import a zone from a zone file or by zone transfer, and create it if needed
    ///
    /// The zone's records are replaced. Everything is validated first; on an error, nothing changes.
    Import(ImportArgs),
    /// Export a zone file; records of running VMs are left out
    Export(ExportArgs),
    /// Create a primary zone in the project, or with --primaries a secondary zone
    Create {
        /// Such as example.com, or 192.0.2.0/24 for its reverse zone
        name: String,
        /// Host names for the NS records, separated by commas [default: the cluster's name server]
        #[arg(
            long,
            value_delimiter = ',',
            value_name = "HOST",
            conflicts_with = "primaries"
        )]
        nameservers: Vec<String>,
        #[command(flatten)]
        options: ZoneOptions,
        #[command(flatten)]
        secondary: SecondaryOptions,
        /// Treat it as a catalog zone (RFC 9432) and also transfer its member zones
        #[arg(long, requires = "primaries")]
        catalog: bool,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change a zone's options
    ///
    /// A list replaces the previous one; an empty value such as --notify '' clears it.
    Update {
        /// Such as example.com, example.com@PROJECT for a private zone, or example.com@PROJECT:VIEW
        name: String,
        #[command(flatten)]
        options: ZoneOptions,
        #[command(flatten)]
        secondary: SecondaryOptions,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Turn a secondary zone into a primary zone of the project
    ///
    /// The zone keeps its records and is served without a gap. A signed zone needs its key files.
    Promote {
        /// Such as example.com; a catalog zone stands for all its members
        name: String,
        /// The old primary's DNSSEC key files, such as Kexample.com.+013+12345.private
        #[arg(long, value_name = "FILE", num_args = 1..)]
        key_file: Vec<PathBuf>,
        /// Stop signing the zone; validating resolvers fail while the parent zone has a DS
        #[arg(long, conflicts_with = "key_file")]
        unsigned: bool,
        #[command(flatten)]
        options: ZoneOptions,
    },
    /// Delete a primary or secondary zone
    Delete {
        /// Such as example.com, example.com@PROJECT for a private zone, or example.com@PROJECT:VIEW
        name: String,
        /// Delete a primary zone although it has records or DNSSEC keys
        #[arg(long)]
        force: bool,
    },
}

#[derive(Args)]
pub(crate) struct ZoneOptions {
    /// Who gets answers [default: public; shared for a promoted zone]
    #[arg(long, value_enum)]
    pub(crate) visibility: Option<ZoneVisibility>,
    /// The same as --visibility private
    #[arg(long, conflicts_with = "visibility")]
    pub(crate) private: bool,
    /// Whether nodes that resolve through FlashDNS see a public zone; needs an administrator at the root
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) approved: Option<bool>,
    /// Networks that may query the zone, separated by commas; the first match decides, and !NETWORK denies [default: any]
    #[arg(long, value_delimiter = ',', value_name = "NETWORK")]
    pub(crate) allow_query: Option<Vec<String>>,
    /// Create the version of the zone for the clients in --match-clients; its ID is NAME@PROJECT:VIEW
    #[arg(long, value_name = "NAME", requires = "match_clients")]
    pub(crate) view: Option<String>,
    /// Networks of the view's clients, in the form of --allow-query
    #[arg(long, value_delimiter = ',', value_name = "NETWORK")]
    pub(crate) match_clients: Option<Vec<String>>,
    /// The view with the lowest number is tried first, and among equals the oldest [default: 100]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) view_priority: Option<u32>,
    /// Networks that may transfer the zone without a key, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NETWORK")]
    pub(crate) allow_transfer: Option<Vec<String>>,
    /// TSIG keys that may transfer the zone, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub(crate) transfer_keys: Option<Vec<String>>,
    /// Secondaries to notify of changes, separated by commas, such as 192.0.2.53 or 192.0.2.53:5300
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    pub(crate) notify: Option<Vec<String>>,
    /// TSIG key that signs NOTIFY messages
    #[arg(long, value_name = "NAME")]
    pub(crate) notify_key: Option<String>,
    /// TSIG keys that may transfer the zone only from a network, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NETWORK=KEY")]
    pub(crate) transfer_peer_keys: Option<Vec<String>>,
    /// TSIG keys that sign the NOTIFY messages to a network in place of --notify-key, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NETWORK=KEY")]
    pub(crate) notify_peer_keys: Option<Vec<String>>,
    /// Also notify the servers in the zone's NS records
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) notify_nameservers: Option<bool>,
    /// Produce a catalog zone (RFC 9432) of the project's zones, or only of those assigned with --member-of
    ///
    /// Its transfer and NOTIFY options also apply to its members.
    #[arg(long, value_name = "SCOPE", value_parser = ["project", "assigned"], num_args = 0..=1, require_equals = true, default_missing_value = "project")]
    pub(crate) producer: Option<String>,
    /// Assign the zone to a catalog zone of its project
    #[arg(long, value_name = "CATALOG")]
    pub(crate) member_of: Option<String>,
    /// TSIG keys created with --listed-only that may update the zone, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub(crate) update_keys: Option<Vec<String>>,
    /// Rules that limit TSIG keys to names and types, separated by commas, such as 'grant certbot zonesub TXT'
    #[arg(long, value_delimiter = ',', value_name = "RULE")]
    pub(crate) update_policy: Option<Vec<String>>,
    /// Networks that signed dynamic updates must come from, separated by commas [default: any]
    #[arg(long, value_delimiter = ',', value_name = "NETWORK")]
    pub(crate) allow_update: Option<Vec<String>>,
    /// Raise the serial to this value
    #[arg(long)]
    pub(crate) serial: Option<u32>,
}

#[derive(Args)]
pub(crate) struct SecondaryOptions {
    /// Primary servers of a secondary zone, separated by commas, such as 192.0.2.1 or 192.0.2.1:5300
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    pub(crate) primaries: Option<Vec<String>>,
    /// TSIG key for transfers from the primaries; see `hearth dns tsig-key create --secret-stdin`
    #[arg(long, value_name = "NAME")]
    pub(crate) key: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum ZoneVisibility {
    /// Only the project's guests
    Private,
    /// The project's guests, and clients that query FlashDNS as an authoritative server
    Public,
    /// Also other projects' guests; needs an administrator at the root
    Shared,
}
