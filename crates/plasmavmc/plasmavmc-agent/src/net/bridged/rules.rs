//! The nftables rules of bridged ports: anti-spoofing in the family `bridge`, and security groups in `inet`.
//!
//! Both tables are replaced as a whole, in one transaction. Open connections are not affected, and counters
//! are carried over.
//!
//! A port connects a guest's tap to a LAN through a small bridge of its own, the filter bridge (see
//! `devices`). The names of a port's chains and counters start with the name of its tap:
//!
//! | Table    | Chain        | Sees                                                              |
//! |----------|--------------|-------------------------------------------------------------------|
//! | `bridge` | `TAP_from`   | frames from the guest                                             |
//! | `bridge` | `TAP_to`     | frames to the guest                                               |
//! | `bridge` | `TAP_local`  | frames from the guest to the filter bridge itself                 |
//! | `inet`   | `TAP_tracks` | all IP packets, before conntrack                                  |
//! | `inet`   | `TAP_passes` | all IP packets, after conntrack; it filters those to the guest    |
//! | `inet`   | `TAP_sends`  | IP packets from the guest, which `TAP_passes` hands to this chain |

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use plasmavmc_core::Network;
use plasmavmc_core::bridged_port::BridgedOptions;
use plasmavmc_core::nic::{AddressRange, MacAddress};
use serde::{Deserialize, Serialize};

use super::access::{Access, IPV6_INGRESS_EXEMPTIONS};
use super::devices::Devices;
use crate::net::table::{self, Drops};
use crate::net::{gate, groups, layout};

/// The reasons for dropped packets that each table counts.
pub(super) const BRIDGE_DROP_REASONS: &[&str] = &["mac", "arp", "ipv6", "ethertype", "source", "host"];
pub(super) const INET_DROP_REASONS: &[&str] =
    &["metadata", "dhcp_server", "dhcp_client", "egress", "ingress"];

/// The conntrack mark of a connection whose last packet was dropped by the receiver's rules.
///
/// When two VMs on one node talk to each other, both ports use the same conntrack entry. The entry exists as
/// soon as the packet has left the sender's port, even if the receiver's rules then drop it. Without the
/// mark, the receiver could bypass its own egress rules, because its packets would count as replies.
const REFUSED_MARK: u32 = 0x4842_0001;

/// The EtherTypes of VLAN tags (802.1Q and 802.1ad) and of RARP.
const VLAN_TAG: &str = "0x8100";
const SERVICE_VLAN_TAG: &str = "0x88a8";
const RARP: &str = "0x8035";
/// Matches an ARP header that is not for Ethernet and IPv4, by its first six bytes.
const IS_UNUSUAL_ARP: &str = "@nh,0,48 != 0x000108000604";
/// Matches a frame whose destination is a unicast address.
const IS_UNICAST: &str = "ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00";

/// An address from the LAN's DHCP server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::net) struct Lease {
    /// `0.0.0.0` once the lease has expired and has been revoked.
    pub(super) address: Ipv4Addr,
    pub(super) expires_s: u64,
}

impl Lease {
    pub(super) const fn revoke(&mut self) {
        self.address = Ipv4Addr::UNSPECIFIED;
    }

    pub(super) const fn is_revoked(self) -> bool {
        self.address.is_unspecified()
    }
}

/// The inputs of a port's rules. They are stored, so that a restarted agent keeps the rules of guests that it
/// has not adopted yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Port {
    pub(super) network: u16,
    pub(super) vlan: Option<u16>,
    /// Whether the LAN's DHCP server, rather than the agent, assigns the port's address.
    pub(super) lan_dhcp: bool,
    pub(super) mac: MacAddress,
    /// The address known to the control plane. A lease overrides it.
    pub(super) address: Ipv4Addr,
    pub(super) lease: Option<Lease>,
    /// Further source addresses that the NIC has asked to use.
    pub(super) allowed: Vec<AddressRange>,
    pub(super) allowed_macs: Vec<MacAddress>,
    /// Security group IDs. As in `VmSpec`, an empty list allows all traffic.
    pub(super) groups: Vec<String>,
    /// `None` if an older agent version created the port's devices.
    #[serde(default)]
    pub(super) options: Option<BridgedOptions>,
}

/// The inputs shared by the rules of all ports.
#[derive(Debug, Default)]
pub(super) struct Context {
    /// The MAC addresses of all VMs, by network.
    pub(super) vm_macs: BTreeMap<u16, BTreeSet<MacAddress>>,
    /// The IPv4 and IPv6 ranges of the routed network that all projects share.
    pub(super) shared_subnet: Option<Network>,
    pub(super) shared_ipv6: Option<ipnet::IpNet>,
    /// The permissions of each port, by tap.
    pub(super) access: BTreeMap<String, Access>,
    /// The ports on which the cluster's DNS servers listen.
    pub(super) resolver_ports: BTreeSet<u16>,
    /// The script that creates the security groups' chains and sets.
    pub(super) groups_script: String,
}

pub(super) fn table_name(node: &str) -> String {
    // Node names contain no dots, so this cannot collide with another node's table.
    format!("{}.bridged", table::name_of(node))
}

/// Returns nft commands that remove both tables, and succeed even if they do not exist.
pub(super) fn removal_script(table: &str) -> String {
    ["bridge", "inet"]
        .map(|family| format!("add table {family} {table}\ndelete table {family} {table}\n"))
        .concat()
}

fn join<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

impl Port {
    /// Formats the port's MAC addresses, as a set only if there are several: anonymous sets load in quadratic
    /// time.
    fn macs(&self) -> String {
        if self.allowed_macs.is_empty() {
            return self.mac.to_string();
        }
        format!("{{ {} }}", join(self.allowed_macs.iter().chain([&self.mac])))
    }

    /// Returns the port's chains in the `bridge` table.
    fn frame_chains(&self, tap: &str, access: &Access) -> String {
        let macs = self.macs();
        let local_chain =
            format!("chain {tap}_local {{\nmeta pkttype host counter name {tap}_host\ndrop\n}}\n");
        let has_trunk = !access.trunk_vlans.is_empty();
        let accept_trunk = if has_trunk {
            format!(
                "ether type {VLAN_TAG} vlan id {{ {} }} accept\n",
                join(&access.trunk_vlans)
            )
        } else {
            String::new()
        };
        // An unfiltered port and a VLAN trunk may send from any source address, including a node's. A VXLAN
        // packet that seems to come from a node would be let into any project's private network, so these
        // ports may not send to the tunnel port.
        let drop_tunnels = if access.is_unfiltered || has_trunk {
            format!("udp dport {} counter name {tap}_host drop\n", layout::TUNNEL_PORT)
        } else {
            String::new()
        };
        if access.is_unfiltered {
            return format!(
                "chain {tap}_from {{\n\
                 {drop_tunnels}\
                 {accept_trunk}\
                 ether type {VLAN_TAG} counter name {tap}_ethertype drop\n\
                 ether type {SERVICE_VLAN_TAG} counter name {tap}_ethertype drop\n\
                 }}\n\
                 chain {tap}_to {{\n\
                 {accept_trunk}\
                 ether type {VLAN_TAG} drop\n\
                 ether type {SERVICE_VLAN_TAG} drop\n\
                 }}\n\
                 {local_chain}"
            );
        }

        // IPv6 frames are dropped in both directions, unless the port may use IPv6.
        let mut ipv6_chain = String::new();
        let mut ipv6_verdict = format!("counter name {tap}_ipv6 drop");
        let mut unless_ipv6 = "";
        if let Some(ipv6) = &access.ipv6 {
            ipv6_chain = ipv6.frame_chain(tap);
            ipv6_verdict = format!("goto {tap}_from6");
            unless_ipv6 = "ether type != ip6 ";
        }
        let accept_own_sources: String = access
            .sources
            .iter()
            .map(|source| format!("arp saddr ip {source} accept\nip saddr {source} accept\n"))
            .collect();
        // RARP is accepted because it announces a migrated guest. DHCP broadcasts (port 68 to 67) are
        // accepted from any source, so that a guest whose lease has expired can ask for a new one.
        format!(
            "{ipv6_chain}\
             chain {tap}_from {{\n\
             {drop_tunnels}\
             {accept_trunk}\
             ether saddr != {macs} counter name {tap}_mac drop\n\
             ether type {RARP} accept\n\
             ether type ip6 {ipv6_verdict}\n\
             ether type != ip ether type != arp counter name {tap}_ethertype drop\n\
             ether type arp {IS_UNUSUAL_ARP} counter name {tap}_arp drop\n\
             arp saddr ether != {macs} counter name {tap}_arp drop\n\
             {accept_own_sources}\
             arp saddr ip 0.0.0.0 accept\n\
             ether type arp counter name {tap}_arp drop\n\
             ip daddr 255.255.255.255 udp sport 68 udp dport 67 accept\n\
             counter name {tap}_source drop\n\
             }}\n\
             chain {tap}_to {{\n\
             {accept_trunk}\
             ether type != ip ether type != arp {unless_ipv6}drop\n\
             ether saddr {macs} drop\n\
             ether daddr != {macs} {IS_UNICAST} drop\n\
             }}\n\
             {local_chain}"
        )
    }

    /// Returns the port's chains in the `inet` table.
    fn packet_chains(&self, tap: &str, access: &Access, context: &Context) -> String {
        if access.is_unfiltered {
            return format!("chain {tap}_tracks {{\nnotrack\n}}\nchain {tap}_passes {{\n}}\n");
        }
        let mut ipv6_chains = String::new();
        let mut ipv6_egress = String::new();
        let mut ipv6_ingress = "";
        if let Some(ipv6) = &access.ipv6 {
            ipv6_chains = ipv6.packet_chains(tap);
            ipv6_egress = format!("meta nfproto ipv6 jump {tap}_sends6\n");
            ipv6_ingress = IPV6_INGRESS_EXEMPTIONS;
        }
        let network = self.network;
        let macs = self.macs();
        let dhcp_request_rules = self.dhcp_request_rules(tap);
        let dhcp_reply_verdict = if self.lan_dhcp { "accept" } else { "drop" };
        let drop_cluster_internal = self.cluster_internal_rules(tap, context);
        let egress_groups = self.security_group_rules(tap, "egress", "daddr");
        let ingress_groups = self.security_group_rules(tap, "ingress", "saddr");
        // Each network has its own conntrack zone. A guest may neither reach the cloud metadata address nor
        // act as a DHCP server, which sends from port 67 to port 68.
        format!(
            "{ipv6_chains}\
             chain {tap}_tracks {{\n\
             ct zone set {network}\n\
             }}\n\
             chain {tap}_sends {{\n\
             {ipv6_egress}\
             ip daddr 169.254.169.254 counter name {tap}_metadata drop\n\
             udp sport 67 counter name {tap}_dhcp_server drop\n\
             udp dport 68 counter name {tap}_dhcp_server drop\n\
             {dhcp_request_rules}\
             {drop_cluster_internal}\
             {egress_groups}\
             }}\n\
             chain {tap}_passes {{\n\
             ether saddr {macs} goto {tap}_sends\n\
             {ipv6_ingress}\
             meta nfproto ipv4 udp sport 67 udp dport 68 {dhcp_reply_verdict}\n\
             {ingress_groups}\
             }}\n"
        )
    }

    /// Returns the rules for the guest's DHCP requests.
    fn dhcp_request_rules(&self, tap: &str) -> String {
        if !self.lan_dhcp {
            // The agent reads the requests from the tap and answers them, so they need not reach the LAN.
            return "udp dport 67 drop\n".to_owned();
        }
        // Accept only requests that have no relay address (`giaddr`, at bit 256), and that are for the port's
        // own hardware address (`chaddr`, at bit 288).
        let chaddr = hex::encode(self.mac.octets());
        format!(
            "udp dport 67 @th,256,32 0 @th,288,48 0x{chaddr} accept\n\
             udp dport 67 counter name {tap}_dhcp_client drop\n"
        )
    }

    /// Returns rules that drop the guest's packets for cluster-internal ports and subnets, because nodes
    /// would mistake them for another node's traffic.
    fn cluster_internal_rules(&self, tap: &str, context: &Context) -> String {
        let network = self.network;
        let mut conditions = vec![format!("udp dport {}", layout::TUNNEL_PORT)];
        // Block the cluster's DNS ports, except towards the network's own VMs. Port 53 stays open, because
        // all other DNS servers use it too.
        for port in context.resolver_ports.iter().filter(|port| **port != 53) {
            for protocol in ["tcp", "udp"] {
                conditions.push(format!("ether daddr != @vms_{network} {protocol} dport {port}"));
            }
        }
        if let Some(subnet) = context.shared_subnet {
            conditions.push(format!("ip daddr {subnet}"));
        }
        if let Some(subnet) = context.shared_ipv6 {
            conditions.push(format!("ip6 daddr {subnet}"));
        }
        conditions
            .iter()
            .map(|condition| format!("{condition} counter name {tap}_egress drop\n"))
            .collect()
    }

    /// Returns rules that accept replies and then try each security group. A connection that no group accepts
    /// gets [`REFUSED_MARK`], and its packet is dropped.
    ///
    /// `peer_field` is the field of the Ethernet header that holds the other side's address in `direction`.
    fn security_group_rules(&self, tap: &str, direction: &str, peer_field: &str) -> String {
        if self.groups.is_empty() {
            return String::new();
        }
        let network = self.network;
        let mut try_groups = String::new();
        for id in &self.groups {
            let chain = format!("{}_{direction}", groups::name_of(id));
            try_groups += &format!("jump {chain}\n");
            // A group's `_outside` chain holds its rules for peers that are not VMs.
            try_groups += &format!("ether {peer_field} != @vms_{network} jump {chain}_outside\n");
        }
        // The mark is cleared before the groups are tried, and is set again only if none of them accepts.
        format!(
            "ct mark != {REFUSED_MARK} ct direction reply accept\n\
             ct mark != {REFUSED_MARK} ct state related accept\n\
             ct state new,established ct direction original ct mark set 0\n\
             {try_groups}\
             ct state new,established ct direction original ct mark set {REFUSED_MARK}\n\
             counter name {tap}_{direction} drop\n"
        )
    }
}

/// Declares a counter for each port and drop reason, starting at its value in `drops`.
fn counter_declarations(ports: &BTreeMap<String, Port>, reasons: &[&'static str], drops: &Drops) -> String {
    let mut counters = String::new();
    for tap in ports.keys() {
        for reason in reasons {
            let count = drops.get(tap).and_then(|drops| drops.get(reason)).unwrap_or(&0);
            counters += &format!("counter {tap}_{reason} {{ packets {count} bytes 0 }}\n");
        }
    }
    counters
}

/// Declares the set `vms_NETWORK` for each network that has a port here. It lists the MAC addresses of the
/// network's VMs. Any other peer counts as `outside` in security groups.
fn vm_set_declarations(ports: &BTreeMap<String, Port>, context: &Context) -> String {
    let mut vm_macs: BTreeMap<u16, BTreeSet<MacAddress>> = BTreeMap::new();
    for port in ports.values() {
        let known = || context.vm_macs.get(&port.network).cloned().unwrap_or_default();
        vm_macs.entry(port.network).or_insert_with(known).insert(port.mac);
    }
    let mut sets = String::new();
    for (network, macs) in vm_macs {
        let macs = join(macs);
        sets += &format!("set vms_{network} {{ type ether_addr; elements = {{ {macs} }} }}\n");
    }
    sets
}

/// Returns the script that replaces both tables. The counters are initialized from `drops`.
pub(super) fn script(
    table: &str,
    ports: &BTreeMap<String, Port>,
    context: &Context,
    drops: &Drops,
) -> String {
    if ports.is_empty() {
        return removal_script(table);
    }

    // Declare the counters, sets and per-port chains of both tables.
    let mut bridge_objects = counter_declarations(ports, BRIDGE_DROP_REASONS, drops);
    let mut inet_objects = counter_declarations(ports, INET_DROP_REASONS, drops);
    inet_objects += &vm_set_declarations(ports, context);
    for (tap, port) in ports {
        let no_access = Access::default();
        let access = context.access.get(tap).unwrap_or(&no_access);
        bridge_objects += &port.frame_chains(tap, access);
        inet_objects += &port.packet_chains(tap, access, context);
    }

    // Build the verdict maps that send a frame to its port's chains, by the device on which it arrives.
    let mut bridge_prerouting = Vec::new();
    let mut bridge_input = Vec::new();
    let mut inet_prerouting = Vec::new();
    let mut inet_forward = Vec::new();
    let mut filter_bridges = Vec::new();
    for (tap, port) in ports {
        let devices = Devices::of(tap);
        let lan_port = devices.lan_port(port.vlan);
        let filter_bridge = &devices.filter_bridge;
        let inner_veth = &devices.inner;
        bridge_prerouting.push(format!(
            r#""{tap}" : jump {tap}_from, "{lan_port}" : jump {tap}_to"#
        ));
        bridge_input.push(format!(r#""{tap}" : jump {tap}_local, "{lan_port}" : drop"#));
        inet_prerouting.push(format!(
            r#""{filter_bridge}" : jump {tap}_tracks, "{inner_veth}" : drop"#
        ));
        inet_forward.push(format!(r#""{filter_bridge}" : jump {tap}_passes"#));
        filter_bridges.push(format!(r#""{filter_bridge}""#));
    }
    let bridge_prerouting = join(bridge_prerouting);
    let bridge_input = join(bridge_input);
    let inet_prerouting = join(inet_prerouting);
    let inet_forward = join(inet_forward);
    let filter_bridges = join(filter_bridges);

    // The port must fail closed if these tables are deleted. The `gate` module therefore passes a guest's
    // packet only if it carries a stamp: its priority must equal the device group of this node's taps. Only
    // these tables set that priority.
    let device_group = gate::group_of(table);

    // The NAT rules map each address to itself. They run first, which keeps the host's other NAT rules from
    // changing bridged frames.
    let has_ipv6 = context.access.values().any(|access| access.ipv6.is_some());
    let mut no_dnat6 = String::new();
    let mut no_snat6 = String::new();
    if has_ipv6 {
        no_dnat6 = format!("iifname {{ {filter_bridges} }} meta nfproto ipv6 dnat ip6 to ip6 daddr\n");
        no_snat6 = format!("oifname {{ {filter_bridges} }} meta nfproto ipv6 snat ip6 to ip6 saddr\n");
    }

    let remove_old_tables = removal_script(table);
    let groups_script = &context.groups_script;
    format!(
        "{remove_old_tables}\
         add table inet {table}\n\
         {groups_script}\
         table bridge {table} {{\n\
         {bridge_objects}\
         chain prerouting {{\n\
           type filter hook prerouting priority -300;\n\
           iifgroup {device_group} meta priority set {device_group}\n\
           iifname vmap {{ {bridge_prerouting} }}\n\
         }}\n\
         chain input {{\n\
           type filter hook input priority 0;\n\
           iifname vmap {{ {bridge_input} }}\n\
         }}\n\
         }}\n\
         table inet {table} {{\n\
         {inet_objects}\
         chain prerouting {{\n\
           type filter hook prerouting priority raw;\n\
           iifname vmap {{ {inet_prerouting} }}\n\
         }}\n\
         chain forward {{\n\
           type filter hook forward priority 0;\n\
           iifname {{ {filter_bridges} }} meta priority set {device_group}\n\
           iifname vmap {{ {inet_forward} }}\n\
         }}\n\
         chain no_dnat {{\n\
           type nat hook prerouting priority -199;\n\
           iifname {{ {filter_bridges} }} meta nfproto ipv4 dnat ip to ip daddr\n\
           {no_dnat6}\
         }}\n\
         chain no_snat {{\n\
           type nat hook postrouting priority -199;\n\
           oifname {{ {filter_bridges} }} meta nfproto ipv4 snat ip to ip saddr\n\
           {no_snat6}\
         }}\n\
         }}\n"
    )
}

/// Reads the drop counters. A port whose rules were removed is missing from the result, or lacks some
/// counters.
pub(super) async fn drops(table: &str) -> Result<Drops, crate::net::NetError> {
    let listing = table::run(&["-j", "list", "counters"], "").await?;
    let listing = serde_json::from_slice(&listing.stdout)
        .map_err(|error| crate::net::NetError::Nft(format!("cannot read the counters: {error}")))?;
    let mut drops = Drops::new();
    for counter in table::objects(&listing, "counter").filter(|counter| counter["table"] == table) {
        // A counter is named `TAP_REASON`.
        let (tap, counted_reason) = table::string_field(counter, "name")
            .split_once('_')
            .unwrap_or_default();
        let mut reasons = BRIDGE_DROP_REASONS.iter().chain(INET_DROP_REASONS);
        if let Some(reason) = reasons.find(|reason| **reason == counted_reason)
            && let Some(count) = counter["packets"].as_u64()
        {
            drops.entry(tap.to_owned()).or_default().insert(reason, count);
        }
    }
    Ok(drops)
}
