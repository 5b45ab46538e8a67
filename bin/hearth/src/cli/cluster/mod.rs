//! Arguments of the commands that set up, start and sign in to a cluster.
//!
//! The node spec is the file from which the configuration of a node's processes is generated. `./hearth` is
//! the script in a source checkout that builds and runs this program, and `tiny` is the built-in guest image.

pub(crate) mod backup;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use hearth_node::RoleSet;
use hearth_types::Name;
use kindling_client::Token;

use super::values;

#[derive(Args, Clone, Default)]
pub(crate) struct ClusterOptions {
    /// Name of this node (default: `node01`; cannot be changed later)
    #[arg(long)]
    pub(crate) name: Option<Name>,
    /// Run only these services, and what they depend on
    #[arg(long, value_name = "SERVICE", value_delimiter = ',', value_parser = role_set_parser())]
    pub(crate) only: Vec<RoleSet>,
    /// DNS name at which clients reach the cluster
    #[arg(long, value_name = "NAME")]
    pub(crate) public_name: Option<String>,
    /// Number of nodes to run on this machine, 1 to 16 (default: 3, or 1 with --only or --address; a later --address merges them into one)
    #[arg(long)]
    pub(crate) nodes: Option<u32>,
    /// DNS domain of the cluster (default: `hearth.internal`; cannot be changed later)
    #[arg(long)]
    pub(crate) domain: Option<String>,
    /// Address range of guests, which must not overlap this machine's networks (default: 10.77.0.0/16)
    #[arg(long, value_name = "CIDR")]
    pub(crate) guest_network: Option<ipnet::Ipv4Net>,
    /// IPv6 /64 of guests in the shared network, such as `fd77:1:2:3::/64` (default: IPv4 only)
    #[arg(long, value_name = "CIDR")]
    pub(crate) guest_network6: Option<ipnet::Ipv6Net>,
    /// Use consecutive ports from this one instead of the standard ports
    #[arg(long)]
    pub(crate) base_port: Option<u16>,
    /// Address at which other machines can join this one; `hearth up` also changes it
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
}

fn role_set_parser() -> impl TypedValueParser<Value = RoleSet> {
    PossibleValuesParser::new(["dns", "store", "database", "identity", "control-plane"])
        .try_map(|name| name.parse::<RoleSet>())
}

/// Environment variable for the join token. Unlike an argument, it does not appear in the process list.
pub(crate) const TOKEN_VARIABLE: &str = "HEARTH_JOIN_TOKEN";

#[derive(Args)]
pub(crate) struct Join {
    /// Address of any machine in the cluster
    pub(crate) at: String,
    /// Join token from `hearth node token create`
    #[arg(long, env = TOKEN_VARIABLE, hide_env_values = true)]
    pub(crate) token: Token,
    /// This machine's address (default: the one that routes to the cluster)
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
    /// Install and enable systemd units, so that Hearth starts at boot and guests shut down with the machine
    #[arg(long)]
    pub(crate) install_units: bool,
    /// Do not prompt before `./hearth join` installs packages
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
    /// Install and enable systemd units, so that Hearth starts at boot and guests shut down with the machine
    #[arg(long)]
    pub(crate) install_units: bool,
    /// Do not prompt before `./hearth up` installs packages
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Do not create the example VM `hello` on the first start
    #[arg(long)]
    pub(crate) no_first_vm: bool,
    /// Start this process empty if its data is missing; `node` stands for the whole data directory
    #[arg(long, value_name = "PROCESS", value_delimiter = ',')]
    pub(crate) accept_data_loss: Vec<String>,
    /// File of the image `tiny` (./hearth makes it and passes it)
    #[arg(long, env = "HEARTH_TINY_IMAGE", hide = true)]
    pub(crate) tiny_image: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Down {
    /// Time to wait for a guest before it is powered off, unless its VM has a shutdown timeout
    #[arg(long, default_value_t = 30, value_name = "DURATION", value_parser = values::duration_in::<u64>(1..=3600))]
    pub(crate) guest_timeout: u64,
    /// Time to wait for all guests together (default: 1200s, or --guest-timeout if that is longer)
    #[arg(long, env = "HEARTH_SHUTDOWN_TIMEOUT", value_name = "DURATION", value_parser = values::duration_in::<u64>(1..=86_400))]
    pub(crate) timeout: Option<u64>,
    /// The machine is about to power off: give the other nodes time to begin their own shutdown
    #[arg(long)]
    pub(crate) host_shutdown: bool,
}

#[derive(Subcommand)]
pub(crate) enum Cluster {
    /// Create the node spec, certificates and configuration files without starting anything
    Init(ClusterOptions),
    /// Back up the whole cluster, now or on a schedule
    #[command(subcommand)]
    Backup(backup::ClusterBackup),
    /// Restore a lost cluster onto this empty machine, and start it
    Restore(Box<backup::ClusterRestore>),
    /// Show what a cluster restore still waits for, and what it could not restore
    RestoreStatus,
    /// Make this node a working cluster again after most control-plane machines are lost
    ///
    /// Run it on the remaining node. Its guests keep running, and the lost nodes are removed for good.
    Repair {
        #[command(flatten)]
        options: super::node::RemovalOptions,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Replace the CA, the seal keys and the token signing key, as after the removal of a control-plane node
    ///
    /// Run it on a node. The rotation continues if the command is interrupted or a node restarts.
    RotateKeys {
        /// Lock out processes that have not accepted the new CA after two minutes
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Show which build of `hearthd` each machine runs
    Releases,
    /// Upgrade one machine at a time; a machine that fails rolls back and stops the upgrade
    Upgrade {
        /// The new `hearthd` binary
        #[arg(required_unless_present = "finalize")]
        program: Option<PathBuf>,
        /// Turn on the new formats once all machines run the new build. The cluster cannot roll back afterwards
        #[arg(long)]
        finalize: bool,
        /// Finalize although some processes last ran an older build, because they will never run again
        #[arg(long, requires = "finalize")]
        force: bool,
    },
    /// Roll back to an earlier build, one machine at a time
    Rollback {
        /// Release to roll back to (default: the first machine's previous one)
        #[arg(long, value_name = "RELEASE")]
        to: Option<kindling_client::release::Release>,
        /// Only check that the release supports the cluster's feature level
        #[arg(long)]
        dry_run: bool,
        /// Roll back even if that check fails. The release may lose or misread newer records
        #[arg(long, conflicts_with = "dry_run")]
        force: bool,
    },
    /// Show, follow or cancel the running upgrade, rollback or OS update
    #[command(subcommand)]
    Rollout(ClusterRollout),
}

#[derive(Subcommand)]
pub(crate) enum ClusterRollout {
    /// Show the running or the last rollout, with the step of each machine
    Show,
    /// Print the rollout's progress until it ends, and fail unless it succeeds
    Follow,
    /// Stop the rollout once its current machine is back in service, or dismiss a failed one
    Cancel {
        /// Do not wait for the current machine; if it is in maintenance, it stays so
        #[arg(long)]
        force: bool,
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
    /// TOTP code or recovery code, if the account has a second factor
    #[arg(long, requires = "username")]
    pub(crate) code: Option<String>,
    /// Use an API key, read from standard input, instead of signing in
    #[arg(long, conflicts_with = "username")]
    pub(crate) api_key_stdin: bool,
    /// The cluster's API address (https://NAME:8440) or Aegis's URL, to create a context
    #[arg(long)]
    pub(crate) url: Option<String>,
    /// URL of PlasmaVMC (default: the API address, or Aegis's host with port 8444)
    #[arg(long, requires = "url")]
    pub(crate) vm_url: Option<String>,
    /// URL of FlashDNS's API (default: the API address, or Aegis's host with port 8081)
    #[arg(long, requires = "url")]
    pub(crate) dns_url: Option<String>,
    /// URL of FlareDB's gateway (default: the API address, or Aegis's host with port 8448)
    #[arg(long, requires = "url")]
    pub(crate) db_url: Option<String>,
    /// CA certificate to trust (default: the system's trust store)
    #[arg(long, requires = "url")]
    pub(crate) ca: Option<PathBuf>,
}
