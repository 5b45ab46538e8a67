//! Arguments of `hearth dns record`.

use clap::{Args, Subcommand};
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum DnsRecord {
    /// List a zone's records
    List {
        /// Such as example.com
        zone: String,
        /// Only this name: www, @ for the apex, or www.example.com
        name: Option<String>,
        /// Only this type, such as A
        #[arg(long = "type", value_name = "TYPE")]
        rtype: Option<String>,
    },
    /// Add records, and keep the others of the same name and type
    Add {
        #[command(flatten)]
        set: RecordSetName,
        /// One argument for each record, such as 192.0.2.1 or '10 mail.example.com.'
        #[arg(required = true)]
        data: Vec<String>,
        /// TTL of the record set, in seconds or such as 1h [default: unchanged, or 300]
        #[arg(long, value_name = "SECONDS", value_parser = flashdns_core::user_input::parse_ttl)]
        ttl: Option<u32>,
    },
    /// Replace all records of a name and type
    Set {
        #[command(flatten)]
        set: RecordSetName,
        /// One argument for each record, such as 192.0.2.1 or '10 mail.example.com.'
        #[arg(required_unless_present_any = ["vm", "floating_ip"], conflicts_with_all = ["vm", "floating_ip"])]
        data: Vec<String>,
        /// Keep the name's A and AAAA records equal to the addresses of this VM in the zone's project
        #[arg(long, value_name = "NAME")]
        vm: Option<Name>,
        /// Keep the name's address equal to that of this floating IP in the zone's project
        #[arg(long, value_name = "NAME", conflicts_with = "vm")]
        floating_ip: Option<Name>,
        /// TTL of the record set, in seconds or such as 1h [default: unchanged, or 300; 30 with --vm or --floating-ip]
        #[arg(long, value_name = "SECONDS", value_parser = flashdns_core::user_input::parse_ttl)]
        ttl: Option<u32>,
    },
    /// Delete records
    Delete {
        #[command(flatten)]
        set: RecordSetName,
        /// Only the records with this data [default: all of the name and type]
        data: Vec<String>,
    },
}

#[derive(Args)]
pub(crate) struct RecordSetName {
    /// Such as example.com
    pub(crate) zone: String,
    /// Such as www, @ for the apex, or www.example.com
    pub(crate) name: String,
    /// Such as A, MX or TXT
    #[arg(value_name = "TYPE")]
    pub(crate) rtype: String,
}
