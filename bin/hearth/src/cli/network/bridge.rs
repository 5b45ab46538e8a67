//! Arguments of `hearth network bridge` and `hearth network overlay`.

use clap::{ArgGroup, Args, Subcommand};
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Bridge {
    /// List the cluster's bridged networks, or those that are offered to your project
    List,
    /// Show a bridged network, its state on each node and its VMs
    Show { name: Name },
    /// Offer a LAN of the hosts, for `hearth vm create --network NAME`
    #[command(group(ArgGroup::new("interface").args(["bridge", "uplink"]).required(true)))]
    Create {
        name: Name,
        #[command(flatten)]
        settings: BridgeSettings,
    },
    /// Change the given settings of a bridged network, and retry its setup on nodes where that has failed
    Update {
        name: Name,
        #[command(flatten)]
        settings: BridgeSettings,
        /// Remove the VLAN
        #[arg(long, conflicts_with = "vlan")]
        untagged: bool,
        /// Leave addresses to the LAN's DHCP server again
        #[arg(long, conflicts_with_all = ["subnet", "range", "gateway", "dns"])]
        lan_dhcp: bool,
        /// Empty a list (repeatable); a list that is given replaces the present one
        #[arg(long, value_name = "LIST")]
        clear: Vec<BridgeList>,
    },
    /// Delete an unused bridged network, and undo its changes on the hosts
    Delete { name: Name },
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum BridgeList {
    StaticRanges,
    Ipv6Prefixes,
    TrunkVlans,
    TrustedProjects,
}

/// The settings of a bridged network.
#[derive(Args)]
pub(crate) struct BridgeSettings {
    /// An existing Linux bridge of the nodes, such as vmbr0
    #[arg(long, value_name = "INTERFACE", conflicts_with = "uplink")]
    pub(crate) bridge: Option<String>,
    /// An interface to put into a new bridge, which takes over its addresses and routes
    #[arg(long, value_name = "INTERFACE")]
    pub(crate) uplink: Option<String>,
    /// The bridge or uplink on a node where it has another name (repeatable)
    #[arg(long, value_name = "NODE=INTERFACE")]
    pub(crate) node_interface: Vec<String>,
    /// VLAN ID, 1 to 4094 (default: untagged)
    #[arg(long, value_name = "ID")]
    pub(crate) vlan: Option<u16>,
    /// Offer the network to this project (repeatable; default: the current project)
    #[arg(long, value_name = "PROJECT", conflicts_with = "all_projects")]
    pub(crate) allow_project: Vec<String>,
    /// Offer the network to every project
    #[arg(long)]
    pub(crate) all_projects: bool,
    /// Assign addresses from this range, such as 192.0.2.100-192.0.2.199 (default: the LAN's DHCP server assigns them)
    #[arg(long, value_name = "FIRST-LAST")]
    pub(crate) range: Option<String>,
    /// The LAN's subnet, with --range
    #[arg(long, value_name = "CIDR")]
    pub(crate) subnet: Option<String>,
    /// The LAN's router, with --range
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) gateway: Option<String>,
    /// A DNS server for guests, with --range (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns: Vec<String>,
    /// Let projects choose MAC addresses, with which they can impersonate hosts of the LAN (default: false)
    #[arg(long, value_name = "BOOL")]
    pub(crate) custom_macs: Option<bool>,
    /// Let projects choose these IPv4 or IPv6 addresses: FIRST-LAST, a CIDR block or one address (repeatable)
    #[arg(long, value_name = "RANGE")]
    pub(crate) static_range: Vec<String>,
    /// Carry IPv6, with SLAAC addresses in this prefix of the LAN (repeatable)
    #[arg(long, value_name = "CIDR")]
    pub(crate) ipv6_prefix: Vec<String>,
    /// Offer these VLANs to trunk NICs, such as 10,20
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    pub(crate) trunk_vlan: Vec<u16>,
    /// Let this project have unfiltered and trunk NICs, with which it can impersonate hosts of the LAN (repeatable)
    #[arg(long, value_name = "PROJECT")]
    pub(crate) trust_project: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Overlay {
    /// Show how each node carries guests' traffic to the others
    Show,
    /// Change the overlay's settings
    #[command(arg_required_else_help = true)]
    Update {
        /// Encrypt guests' traffic between nodes with WireGuard
        #[arg(long, value_name = "BOOL")]
        encrypted: Option<bool>,
        /// Tunnel the shared network even if all nodes are in one subnet
        #[arg(long, value_name = "BOOL")]
        always_tunnel: Option<bool>,
    },
}
