//! Arguments of the commands that set up, start and sign in to a cluster.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use kindling_client::Token;

#[derive(Args, Clone)]
pub(crate) struct ClusterOptions {
    /// Nodes that this machine acts as, 1 to 16 (3 at first; fixed from then on)
    #[arg(long)]
    pub(crate) nodes: Option<u32>,
    /// Domain that all names end in (`hearth.internal` at first; fixed from then on)
    #[arg(long)]
    pub(crate) domain: Option<String>,
    /// First of the ports to use, instead of the well-known ones
    #[arg(long)]
    pub(crate) base_port: Option<u16>,
    /// This machine's address for other machines, which can join then (fixed from then on)
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
}

/// Passes a token where the list of processes does not show it.
pub(crate) const TOKEN_VARIABLE: &str = "HEARTH_JOIN_TOKEN";

#[derive(Args)]
pub(crate) struct Join {
    /// Address of a machine of the cluster
    pub(crate) at: String,
    /// What `hearth node token create` printed there
    #[arg(long, env = TOKEN_VARIABLE, hide_env_values = true)]
    pub(crate) token: Token,
    /// This machine's address for the others; the one that it reaches them with when absent
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
    /// Ask nothing (for `./hearth join`, which installs packages)
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// File of the image `tiny` (./hearth makes it and passes it)
    #[arg(long, env = "HEARTH_TINY_IMAGE", hide = true)]
    pub(crate) tiny_image: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Up {
    #[command(flatten)]
    pub(crate) cluster: ClusterOptions,
    /// Ask nothing (for `./hearth up`, which installs packages)
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Do not create the VM `hello` at the very first start
    #[arg(long)]
    pub(crate) no_first_vm: bool,
    /// File of the image `tiny` (./hearth makes it and passes it)
    #[arg(long, env = "HEARTH_TINY_IMAGE", hide = true)]
    pub(crate) tiny_image: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Cluster {
    /// Makes the certificates and configuration files that do not exist yet
    Init(ClusterOptions),
    /// Shows which build of `hearthd` each machine runs
    Releases,
    /// Has one machine after the other run another build; one that it fails on goes back, and the upgrade stops there
    Upgrade {
        /// The built `hearthd`
        program: PathBuf,
    },
    /// Has one machine after the other run an earlier build
    Rollback {
        /// Which; the one that the first machine ran before when absent
        #[arg(long, value_name = "RELEASE")]
        to: Option<kindling_client::release::Release>,
    },
}

#[derive(Args)]
pub(crate) struct Login {
    /// Sign in with a password instead of in a browser
    #[arg(long)]
    pub(crate) username: Option<String>,
    /// Read the password from standard input
    #[arg(long, requires = "username")]
    pub(crate) password_stdin: bool,
    /// A code of your authenticator app, or a recovery code, when the account has a second factor
    #[arg(long, requires = "username")]
    pub(crate) code: Option<String>,
    /// Use an API key, read from standard input, instead of signing in
    #[arg(long, conflicts_with = "username")]
    pub(crate) api_key_stdin: bool,
    /// Aegis's address, for a cluster that there is no context of yet
    #[arg(long, requires = "ca")]
    pub(crate) url: Option<String>,
    /// PlasmaVMC's address; Aegis's host with port 8444 when absent
    #[arg(long, requires = "url")]
    pub(crate) vm_url: Option<String>,
    /// Address of FlashDNS's API; Aegis's host with port 8081 when absent
    #[arg(long, requires = "url")]
    pub(crate) dns_url: Option<String>,
    /// Address of FlareDB's gateway; Aegis's host with port 8448 when absent
    #[arg(long, requires = "url")]
    pub(crate) db_url: Option<String>,
    /// The cluster's CA certificate
    #[arg(long, requires = "url")]
    pub(crate) ca: Option<PathBuf>,
}
