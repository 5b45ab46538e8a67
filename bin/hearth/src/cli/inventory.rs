//! Arguments of `hearth vm inventory`.

use clap::Args;

use super::listing::Projects;

#[derive(Args)]
pub(crate) struct Inventory {
    /// Print all groups and hosts (the default)
    #[arg(long, conflicts_with = "host")]
    pub(crate) list: bool,
    /// Print the variables of one host
    #[arg(long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    #[command(flatten)]
    pub(crate) projects: Projects,
}
