//! Arguments of `hearth dns zone import` and `export`.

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
