//! The nftables rules of bridged ports: anti-spoofing in the family `bridge`, and security groups in `inet`.
//!
//! Both tables are replaced as a whole, in one transaction. Open connections are not affected, and counters
//! are carried over.
//!
//! Each port has its own filter bridge (see `devices`). EtherTypes 0x8100 and 0x88a8 are VLAN tags.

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

/// Reasons for dropped packets, by the family that counts them.
pub(super) const REASONS: [(&str, &[&str]); 2] = [
    ("bridge", &["mac", "arp", "ipv6", "ethertype", "source", "host"]),
    (
        "inet",
        &["metadata", "dhcp_server", "dhcp_client", "egress", "ingress"],
    ),
];

/// The conntrack mark of a connection whose last packet was dropped by the receiver's rules.
///
/// Two VMs on one node share a conntrack entry, and the sender's bridge has already confirmed it. Without the
/// mark, the receiver could bypass its own rules by sending packets that count as replies.
const REFUSED_MARK: u32 = 0x4842_0001;

/// An address from the LAN's DHCP server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::net) struct Lease {
    /// `0.0.0.0` once the lease has expired.
    pub(super) address: Ipv4Addr,
    pub(super) expires_s: u64,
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
    pub(super) vms: BTreeMap<u16, BTreeSet<MacAddress>>,
    pub(super) shared_subnet: Option<Network>,
    pub(super) shared_ipv6: Option<ipnet::IpNet>,
    /// The permissions of each port, by tap.
    pub(super) access: BTreeMap<String, Access>,
    pub(super) resolver_ports: BTreeSet<u16>,
    /// The script that creates the security groups' chains and sets.
    pub(super) groups: String,
}

pub(super) fn table_name(node: &str) -> String {
    // Node names contain no dots, so this cannot collide with another node's table.
    format!("{}.bridged", table::name_of(node))
}

/// Returns nft commands that remove both tables, and succeed even if they do not exist.
pub(super) fn removal_script(table: &str) -> String {
    REASONS
        .map(|(family, _)| format!("add table {family} {table}\ndelete table {family} {table}\n"))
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

    /// Returns the chains for frames from the guest, to the guest, and from either side to the filter bridge
    /// itself.
    fn frame_chains(&self, tap: &str, access: &Access) -> String {
        let macs = self.macs();
        let local = format!("chain {tap}_local {{\nmeta pkttype host counter name {tap}_host\ndrop\n}}\n");
        let trunk = if access.trunk_vlans.is_empty() {
            String::new()
        } else {
            format!(
                "ether type 0x8100 vlan id {{ {} }} accept\n",
                join(&access.trunk_vlans)
            )
        };
        // Drop tunnel packets: with a forged node address as their source, they would reach any project's
        // private network.
        let no_tunnels = if access.is_unfiltered || !trunk.is_empty() {
            format!("udp dport {} counter name {tap}_host drop\n", layout::TUNNEL_PORT)
        } else {
            String::new()
        };
        if access.is_unfiltered {
            return format!(
                "chain {tap}_from {{\n{no_tunnels}{trunk}ether type 0x8100 counter name {tap}_ethertype drop\n\
         ether type 0x88a8 counter name {tap}_ethertype drop\n}}\n\
         chain {tap}_to {{\n{trunk}ether type 0x8100 drop\nether type 0x88a8 drop\n}}\n{local}"
            );
        }
        // The IPv6 pieces: an extra chain, the verdict for frames from the guest, and a condition that
        // exempts frames to the guest from being dropped.
        let (chain6, from6, to6) = match &access.ipv6 {
            Some(ipv6) => (
                ipv6.frame_chain(tap),
                format!("goto {tap}_from6"),
                "ether type != ip6 ",
            ),
            None => (String::new(), format!("counter name {tap}_ipv6 drop"), ""),
        };
        let source_rules: String = access
            .sources
            .iter()
            .map(|source| format!("arp saddr ip {source} accept\nip saddr {source} accept\n"))
            .collect();
        // 0x8035 is RARP, with which a migrated guest is announced. A guest whose lease has expired may still
        // ask for a new one.
        format!(
            "{chain6}chain {tap}_from {{\n{no_tunnels}{trunk}\
             ether saddr != {macs} counter name {tap}_mac drop\n\
             ether type 0x8035 accept\n\
             ether type ip6 {from6}\n\
             ether type != ip ether type != arp counter name {tap}_ethertype drop\n\
             ether type arp @nh,0,48 != 0x000108000604 counter name {tap}_arp drop\n\
             arp saddr ether != {macs} counter name {tap}_arp drop\n\
             {source_rules}\
             arp saddr ip 0.0.0.0 accept\n\
             ether type arp counter name {tap}_arp drop\n\
             ip daddr 255.255.255.255 udp sport 68 udp dport 67 accept\n\
             counter name {tap}_source drop\n}}\n\
             chain {tap}_to {{\n\
             {trunk}ether type != ip ether type != arp {to6}drop\n\
             ether saddr {macs} drop\n\
             ether daddr != {macs} ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 drop\n}}\n\
             {local}"
        )
    }

    /// Returns the chains for the port's IP packets: `_tracks` runs before conntrack, and `_passes` after it.
    fn packet_chains(&self, tap: &str, access: &Access, context: &Context) -> String {
        if access.is_unfiltered {
            return format!("chain {tap}_tracks {{\nnotrack\n}}\nchain {tap}_passes {{\n}}\n");
        }
        let (chains6, sends6, receives6) = match &access.ipv6 {
            Some(ipv6) => (
                ipv6.packet_chains(tap),
                format!("meta nfproto ipv6 jump {tap}_sends6\n"),
                IPV6_INGRESS_EXEMPTIONS,
            ),
            None => Default::default(),
        };
        let network = self.network;
        let macs = self.macs();
        // The rules for the guest's DHCP requests, and the verdict for replies from the LAN.
        let (to_server, from_server) = if self.lan_dhcp {
            // Accept only requests for the port's own hardware address (`chaddr`) that have no relay address
            // (`giaddr`).
            let chaddr = hex::encode(self.mac.octets());
            let accept_rule = format!("udp dport 67 @th,256,32 0 @th,288,48 0x{chaddr} accept\n");
            (
                accept_rule + &format!("udp dport 67 counter name {tap}_dhcp_client drop"),
                "accept",
            )
        } else {
            ("udp dport 67 drop".to_owned(), "drop")
        };
        // Drop packets for cluster-internal ports and subnets, because nodes would mistake them for another
        // node's traffic.
        let resolvers = context.resolver_ports.iter().filter(|port| **port != 53);
        let mut internal = vec![format!("udp dport {}", layout::TUNNEL_PORT)];
        for port in resolvers {
            internal.extend(
                ["tcp", "udp"]
                    .map(|protocol| format!("ether daddr != @vms_{network} {protocol} dport {port}")),
            );
        }
        internal.extend(context.shared_subnet.map(|subnet| format!("ip daddr {subnet}")));
        internal.extend(context.shared_ipv6.map(|subnet| format!("ip6 daddr {subnet}")));
        let internal: String = (internal.iter())
            .map(|condition| format!("{condition} counter name {tap}_egress drop\n"))
            .collect();

        // Accept replies, then try each group. What no group accepts is marked as refused, and dropped.
        let security_group_rules = |direction: &str, peer_field: &str| {
            if self.groups.is_empty() {
                return String::new();
            }
            let jumps = self.groups.iter().map(|id| {
                let chain = format!("{}_{direction}", groups::name_of(id));
                format!("jump {chain}\nether {peer_field} != @vms_{network} jump {chain}_outside\n")
            });
            format!(
                "ct mark != {REFUSED_MARK} ct direction reply accept\nct mark != {REFUSED_MARK} ct state related accept\n\
                 ct state new,established ct direction original ct mark set 0\n{}\
                 ct state new,established ct direction original ct mark set {REFUSED_MARK}\ncounter name {tap}_{direction} drop\n",
                jumps.collect::<String>()
            )
        };
        format!(
            "{chains6}chain {tap}_tracks {{\nct zone set {network}\n}}\n\
             chain {tap}_sends {{\n{sends6}\
             ip daddr 169.254.169.254 counter name {tap}_metadata drop\n\
             udp sport 67 counter name {tap}_dhcp_server drop\n\
             udp dport 68 counter name {tap}_dhcp_server drop\n\
             {to_server}\n{internal}{}}}\n\
             chain {tap}_passes {{\n\
             ether saddr {macs} goto {tap}_sends\n\
             {receives6}meta nfproto ipv4 udp sport 67 udp dport 68 {from_server}\n{}}}\n",
            security_group_rules("egress", "daddr"),
            security_group_rules("ingress", "saddr"),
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
    let [mut bridge_table, mut inet_table] =
        REASONS.map(|(_, reasons)| counter_declarations(ports, reasons, drops));

    // List the MAC addresses of each network's VMs. Any other peer counts as `outside` in security groups.
    let mut vms: BTreeMap<u16, BTreeSet<MacAddress>> = BTreeMap::new();
    for port in ports.values() {
        let known = || context.vms.get(&port.network).cloned().unwrap_or_default();
        vms.entry(port.network).or_insert_with(known).insert(port.mac);
    }
    for (network, macs) in vms {
        inet_table += &format!(
            "set vms_{network} {{ type ether_addr; elements = {{ {} }} }}\n",
            join(macs)
        );
    }
    for (tap, port) in ports {
        let no_access = Access::default();
        let access = context.access.get(tap).unwrap_or(&no_access);
        bridge_table += &port.frame_chains(tap, access);
        inet_table += &port.packet_chains(tap, access, context);
    }

    // Build the verdict maps that send a frame to its port's chains.
    let map_elements = |element: fn(&str, &Devices, Option<u16>) -> String| {
        join(
            ports
                .iter()
                .map(|(tap, port)| element(tap, &Devices::of(tap), port.vlan)),
        )
    };
    let prerouting_elements = map_elements(|tap, devices, vlan| {
        format!(
            "\"{tap}\" : jump {tap}_from, \"{}\" : jump {tap}_to",
            devices.lan_port(vlan)
        )
    });
    let input_elements = map_elements(|tap, devices, vlan| {
        format!(
            "\"{tap}\" : jump {tap}_local, \"{}\" : drop",
            devices.lan_port(vlan)
        )
    });
    let conntrack_elements = map_elements(|tap, devices, _| {
        format!(
            "\"{}\" : jump {tap}_tracks, \"{}\" : drop",
            devices.filter, devices.inner
        )
    });
    let forward_elements =
        map_elements(|tap, devices, _| format!("\"{}\" : jump {tap}_passes", devices.filter));
    let filters = map_elements(|_, devices, _| format!("\"{}\"", devices.filter));
    // Copying this device group into a packet's priority proves that these tables exist. Without that proof,
    // `gate` drops the packet.
    let group = gate::group_of(table);
    let has_ipv6 = context.access.values().any(|access| access.ipv6.is_some());
    let mut no_dnat6 = String::new();
    let mut no_snat6 = String::new();
    if has_ipv6 {
        no_dnat6 = format!("iifname {{ {filters} }} meta nfproto ipv6 dnat ip6 to ip6 daddr\n");
        no_snat6 = format!("oifname {{ {filters} }} meta nfproto ipv6 snat ip6 to ip6 saddr\n");
    }
    // The NAT rules map each address to itself. They run first, which keeps the host's other NAT rules from
    // changing bridged frames.
    format!(
        "{}add table inet {table}\n{}\
         table bridge {table} {{\n{bridge_table}\
         chain prerouting {{\ntype filter hook prerouting priority -300;\n\
         iifgroup {group} meta priority set {group}\niifname vmap {{ {prerouting_elements} }}\n}}\n\
         chain input {{\ntype filter hook input priority 0;\niifname vmap {{ {input_elements} }}\n}}\n}}\n\
         table inet {table} {{\n{inet_table}\
         chain prerouting {{\ntype filter hook prerouting priority raw;\niifname vmap {{ {conntrack_elements} }}\n}}\n\
         chain forward {{\ntype filter hook forward priority 0;\n\
         iifname {{ {filters} }} meta priority set {group}\niifname vmap {{ {forward_elements} }}\n}}\n\
         chain no_dnat {{\ntype nat hook prerouting priority -199;\n\
         iifname {{ {filters} }} meta nfproto ipv4 dnat ip to ip daddr\n{no_dnat6}}}\n\
         chain no_snat {{\ntype nat hook postrouting priority -199;\n\
         oifname {{ {filters} }} meta nfproto ipv4 snat ip to ip saddr\n{no_snat6}}}\n}}\n",
        removal_script(table),
        context.groups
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
        let (tap, name) = table::string_field(counter, "name")
            .split_once('_')
            .unwrap_or_default();
        let mut reasons = REASONS.iter().flat_map(|(_, reasons)| reasons.iter());
        if let (Some(reason), Some(count)) = (
            reasons.find(|reason| **reason == name),
            counter["packets"].as_u64(),
        ) {
            drops.entry(tap.to_owned()).or_default().insert(reason, count);
        }
    }
    Ok(drops)
}
