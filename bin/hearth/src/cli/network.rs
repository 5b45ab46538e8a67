//! Arguments of `hearth network` and `hearth security-group`.

use clap::{Args, Subcommand};
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Network {
    /// Lists the project's networks
    List,
    /// Shows a network and its VMs
    Show { name: Name },
    /// Creates a network; `hearth vm create --network NAME` puts VMs into it
    Create {
        name: String,
        /// Its addresses, /16 to /29
        #[arg(long, value_name = "CIDR")]
        subnet: String,
    },
    /// Deletes a network that no VM is in
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum SecurityGroup {
    /// Lists the project's security groups and what they allow
    List,
    /// Shows a security group, its rules and its VMs
    Show { name: Name },
    /// Creates a security group; `hearth vm create --security-group NAME` and `hearth vm secure` put VMs into it
    Create {
        name: String,
        #[command(flatten)]
        rules: Rules,
        /// Its VMs may begin nothing but what a rule allows; otherwise, without `--egress`, they may begin everything
        #[arg(long)]
        closed_egress: bool,
    },
    /// Allows more, at once
    Allow {
        name: Name,
        #[command(flatten)]
        rules: Rules,
    },
    /// Takes away what was allowed: conversations that no other rule allows end
    Revoke {
        name: Name,
        #[command(flatten)]
        rules: Rules,
    },
    /// Deletes a security group that no VM is in
    Delete { name: Name },
}

/// Rules of a security group: each traffic with each other side.
#[derive(Args)]
pub(crate) struct Rules {
    /// What others may begin with its VMs: tcp:22, 22/tcp, tcp:80,443, udp:8000-8100, tcp, udp, icmp or any (may be given more than once)
    #[arg(long, value_name = "TRAFFIC")]
    pub(crate) ingress: Vec<String>,
    /// Who those are: a network such as 192.0.2.0/24, a security group, outside (whoever is no VM) or anyone
    /// (`anyone` at first; may be given more than once)
    #[arg(long, value_name = "PEER", requires = "ingress")]
    pub(crate) from: Vec<String>,
    /// What its VMs may begin with others (may be given more than once)
    #[arg(long, value_name = "TRAFFIC")]
    pub(crate) egress: Vec<String>,
    /// Who those are, as with --from
    #[arg(long, value_name = "PEER", requires = "egress")]
    pub(crate) to: Vec<String>,
}
