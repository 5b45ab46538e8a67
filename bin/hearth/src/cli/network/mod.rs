//! Arguments of `hearth network` and `hearth security-group`.

pub(crate) mod bridge;
pub(crate) mod edge;

use clap::{Args, Subcommand};
use hearth_types::Name;

use super::listing::Projects;
use crate::cli::labels::{LabelChanges, NewLabels};

#[derive(Subcommand)]
pub(crate) enum Network {
    /// List the project's networks
    List(Projects),
    /// Show a network and its VMs
    Show { name: Name },
    /// Create a private network, for `hearth vm create --network NAME`
    Create {
        name: String,
        /// IPv4 subnet, /16 to /29
        #[arg(long, value_name = "CIDR")]
        subnet: String,
        /// Make the network dual-stack: a /64 within fd00::/8, or `auto` for a random one
        #[arg(long, value_name = "CIDR|auto")]
        ipv6_subnet: Option<String>,
        /// MTU that DHCP announces, 1280 to 9000 (default: 1500, or less if the link between the nodes needs it)
        #[arg(long)]
        mtu: Option<u16>,
        /// A further range that NICs take allowed addresses from, such as a pod range (repeatable)
        #[arg(long, value_name = "CIDR")]
        secondary_range: Vec<String>,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change a private network, also for its running VMs
    Update {
        name: Name,
        /// A wider IPv4 subnet that contains the present one; a network without VMs can take any
        #[arg(long, value_name = "CIDR")]
        subnet: Option<String>,
        /// Add IPv6: a /64 within fd00::/8, or `auto` for a random one
        #[arg(long, value_name = "CIDR|auto")]
        ipv6_subnet: Option<String>,
        /// MTU that DHCP announces, 1280 to 9000; 0 restores the default
        #[arg(long)]
        mtu: Option<u16>,
        /// Replace the secondary ranges (repeatable)
        #[arg(long, value_name = "CIDR")]
        secondary_range: Vec<String>,
        /// Remove all secondary ranges
        #[arg(long, conflicts_with = "secondary_range")]
        clear_secondary_ranges: bool,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Delete an unused network
    Delete { name: Name },
    /// Show which rule or missing route allows or drops a packet, without sending it
    Trace {
        /// Sender: a VM, a NIC as VM/INDEX, an IP address, or `outside`
        from: String,
        /// Receiver, in the same forms
        to: String,
        /// One protocol and port: tcp:443, udp:53, icmp, icmpv6, gre or proto:47
        traffic: String,
        /// Use IPv6 (implied by an IPv6 address and by icmpv6)
        #[arg(long, short = '6')]
        ipv6: bool,
    },
}

#[derive(Subcommand)]
pub(crate) enum SecurityGroup {
    /// List the project's security groups and their rules
    List(Projects),
    /// Show a security group, its rules and its VMs
    Show { name: Name },
    /// Create a security group, for `hearth vm create --security-group NAME` and `hearth vm set-security-groups`
    Create {
        name: String,
        #[command(flatten)]
        rules: Rules,
        /// Deny outgoing connections that no rule allows (default without `--egress`: allow all)
        #[arg(long)]
        closed_egress: bool,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change a security group's labels
    Update {
        name: Name,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Add rules to a security group
    Allow {
        name: Name,
        #[command(flatten)]
        rules: Rules,
    },
    /// Remove rules; connections that no other rule allows are cut
    Revoke {
        name: Name,
        #[command(flatten)]
        rules: Rules,
    },
    /// Delete an unused security group
    Delete { name: Name },
}

/// Rules of a security group: each traffic with each other side.
#[derive(Args)]
pub(crate) struct Rules {
    /// Incoming traffic to allow: tcp:22, 22/tcp, tcp:80,443, udp:8000-8100, tcp, udp, icmp, icmpv6, any,
    /// or an IP protocol such as gre or proto:47 (repeatable)
    #[arg(long, value_name = "TRAFFIC")]
    pub(crate) ingress: Vec<String>,
    /// Source: a CIDR such as 192.0.2.0/24 or 2001:db8::/32, a security group, `outside` (anything but a VM) or `anyone`
    /// (repeatable; default: `anyone`)
    #[arg(long, value_name = "PEER", requires = "ingress")]
    pub(crate) from: Vec<String>,
    /// Outgoing traffic to allow, as for --ingress (repeatable)
    #[arg(long, value_name = "TRAFFIC")]
    pub(crate) egress: Vec<String>,
    /// Destination, as for --from
    #[arg(long, value_name = "PEER", requires = "egress")]
    pub(crate) to: Vec<String>,
}
