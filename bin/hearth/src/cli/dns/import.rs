//! Arguments of `hearth dns zone import`, `hearth dns zone export` and `hearth dns import-server`.

use std::path::PathBuf;

use clap::Args;

#[derive(Args)]
pub(crate) struct ImportArgs {
    /// Such as example.com
    pub(crate) zone: String,
    /// The zone file; - reads standard input
    #[arg(required_unless_present = "axfr", conflicts_with = "axfr")]
    pub(crate) file: Option<PathBuf>,
    /// Transfer the zone from this server instead, such as ns1.example.com or 192.0.2.1:5300
    #[arg(long, value_name = "SERVER")]
    pub(crate) axfr: Option<String>,
    /// Sign the transfer with this TSIG key: a BIND key statement, or ALGORITHM:NAME:SECRET
    #[arg(long, value_name = "FILE", requires = "axfr")]
    pub(crate) key_file: Option<PathBuf>,
    /// Directory of relative $INCLUDE paths [default: the including file's, or the current one]
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "axfr")]
    pub(crate) include_dir: Option<PathBuf>,
    /// Show what would change
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Args)]
pub(crate) struct ExportArgs {
    /// Such as example.com
    pub(crate) zone: String,
    /// Write to this file instead
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct ImportServerArgs {
    /// BIND's configuration, such as /etc/bind/named.conf
    #[arg(
        long,
        value_name = "FILE",
        required_unless_present = "powerdns",
        conflicts_with = "powerdns"
    )]
    pub(crate) named_conf: Option<PathBuf>,
    /// Look up BIND's absolute paths below this directory: its chroot, or a copy of the server's files
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "powerdns")]
    pub(crate) root: Option<PathBuf>,
    /// The directory in which BIND starts [default: --root, or else that of named.conf]
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "powerdns")]
    pub(crate) directory: Option<PathBuf>,
    /// Import only this view of BIND, and serve it to all clients [default: each view to its own clients]
    #[arg(long, value_name = "NAME", conflicts_with = "powerdns")]
    pub(crate) view: Option<String>,
    /// Ignore allow-query, and the clients of a single view; everyone who reaches FlashDNS can query the zones
    #[arg(long, conflicts_with = "powerdns")]
    pub(crate) publish_restricted: bool,
    /// Let everyone transfer the zones that have no allow-transfer, as BIND before 9.20 does
    #[arg(long, conflicts_with = "powerdns")]
    pub(crate) open_transfers: bool,
    /// PowerDNS's API, such as `http://127.0.0.1:8081`
    #[arg(long, value_name = "URL", requires = "api_key_file")]
    pub(crate) powerdns: Option<reqwest::Url>,
    /// File with PowerDNS's API key; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "named_conf")]
    pub(crate) api_key_file: Option<PathBuf>,
    /// Transfer the zones that PowerDNS's API cannot return from this server [default: the API's host, at local-port]
    #[arg(long, value_name = "SERVER", conflicts_with = "named_conf")]
    pub(crate) axfr: Option<String>,
    /// Only these zones, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "ZONE", value_parser = flashdns_core::user_input::parse_zone)]
    pub(crate) zones: Vec<flashdns_core::DnsName>,
    /// Replace the records and options of zones that exist and differ
    #[arg(long)]
    pub(crate) replace: bool,
    /// Show what would be imported
    #[arg(long)]
    pub(crate) dry_run: bool,
}
