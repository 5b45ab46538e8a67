//! The nftables rules of one guest port. The guest may send only from its own addresses. On this host it can
//! reach only its DHCP, DNS and metadata services, and the API. The API and all other traffic are subject to its
//! security groups.
//!
//! Replies always pass (`ct direction reply`), while every packet from the side that opened a connection is
//! checked against the current rules. Removing a rule therefore ends exactly the connections that it had
//! allowed.
//!
//! An ordinary port's chains have no anonymous sets (`{ a, b }`), because the time to load them grows with
//! the square of their number.
//!
//! A guest is on the network that all projects share, or on a private network. `hv*` matches the taps of all
//! guests on this host.
//!
//! The chain names are visible in the kernel's ruleset. Each port has these chains:
//!
//! - `speaks`: anti-spoofing for packets from the guest
//! - `marks`: sets the connection mark of a private network, and passes API requests to `sends`
//! - `answers`: sets the conntrack zone of the host's packets to the guest
//! - `asks`: redirects DNS, metadata and API requests to the agent's ports
//! - `leaves`: masquerades traffic that leaves the guest's network
//! - `calls`: filters traffic from the guest to the host
//! - `sends`: egress filter
//! - `receives`: ingress filter

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use plasmavmc_core::Direction;

use super::api_relay::ApiRedirect;
use super::ipv6::rules::{GUEST_INPUT_RULES, INGRESS_EXEMPTIONS, Rules6};
use super::layout::SHARED_NETWORK;
use super::{layout, private_network};

/// The reasons for dropping a packet. Each guest has one counter per reason.
pub(super) const DROP_REASONS: [&str; 11] = [
    "mac",
    "arp",
    "ndp",
    "router_advert",
    "ipv6",
    "source",
    "metadata",
    "dhcp_server",
    "host",
    "egress",
    "ingress",
];

/// Rules that accept replies, and related packets such as ICMP errors.
const ACCEPT_REPLIES: &str = "ct direction reply accept\nct state related accept\n";

/// A netfilter hook that guest packets pass. Each has a base chain `at_NAME`, which dispatches a packet to
/// its guest's chain through a verdict map. The header of this file describes these chains.
pub(super) struct HookPoint {
    pub(super) name: &'static str,
    /// The base chain's type, hook and priority.
    pub(super) hook: &'static str,
    /// The expression that yields the guest's tap, which is looked up in `map`.
    pub(super) map_key: &'static str,
    /// The name of the verdict map. Several hook points may share one.
    pub(super) map: &'static str,
}

/// The only hook point of the `arp` table.
pub(super) const ARP_HOOK_POINT: HookPoint = HookPoint {
    name: "speaks",
    hook: "filter hook input priority 0",
    map_key: "iifname",
    map: "speaks",
};

/// The hook points of the `inet` table. Egress and ingress use separate base chains, so a packet that the
/// sender's chain accepts is still checked by the receiver's.
pub(super) const HOOK_POINTS: [HookPoint; 10] = [
    HookPoint {
        name: "speaks",
        hook: "filter hook prerouting priority raw",
        map_key: "iifname",
        map: "speaks",
    },
    HookPoint {
        name: "marks",
        hook: "filter hook prerouting priority mangle",
        map_key: "iifname",
        map: "marks",
    },
    HookPoint {
        name: "answers",
        hook: "filter hook output priority raw",
        map_key: "oifname",
        map: "answers",
    },
    HookPoint {
        name: "asks",
        hook: "nat hook prerouting priority dstnat",
        map_key: "iifname",
        map: "asks",
    },
    HookPoint {
        name: "leaves",
        hook: "nat hook postrouting priority srcnat",
        map_key: "iifname",
        map: "leaves",
    },
    HookPoint {
        name: "calls",
        hook: "filter hook input priority filter",
        map_key: "iifname",
        map: "calls",
    },
    HookPoint {
        name: "sends",
        hook: "filter hook forward priority 0",
        map_key: "iifname",
        map: "sends",
    },
    HookPoint {
        name: "receives",
        hook: "filter hook forward priority 1",
        map_key: "oifname",
        map: "receives",
    },
    // Applies the ingress filter to the host's own packets as well.
    HookPoint {
        name: "hears",
        hook: "filter hook output priority 0",
        map_key: "oifname",
        map: "receives",
    },
    // Applies the ingress filter to the host's own connections to a forwarded port on its own address. The
    // output hook misses them, because at that point they are still routed to loopback.
    HookPoint {
        name: "redirected",
        hook: "filter hook postrouting priority 0",
        // The key is `oifname`. The matches before it restrict the lookup to locally created packets
        // (`meta iif 0`) whose destination was rewritten.
        map_key: "meta iif 0 ct status dnat ct direction original oifname",
        map: "receives",
    },
];

/// The settings from which the rules of one guest port are generated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GuestRules {
    pub(super) tap: String,
    /// The guest's MAC address, and any others that it may send from.
    pub(super) macs: Vec<[u8; 6]>,
    pub(super) address: Ipv4Addr,
    pub(super) prefix: u8,
    pub(super) gateway: Ipv4Addr,
    /// Additional allowed source addresses.
    pub(super) allowed: Vec<Ipv4Net>,
    /// Address ranges that belong to the guest's network in addition to its subnet.
    pub(super) secondary_ranges: Vec<Ipv4Net>,
    /// `None`: all IPv6 is dropped.
    pub(super) ipv6: Option<Rules6>,
    /// The number of the guest's private network; 0 for the shared network.
    pub(super) network: u16,
    /// The ports on which the agent serves this guest. Requests to ports 80 and 53 are redirected to them.
    pub(super) metadata_port: u16,
    pub(super) dns_udp_port: u16,
    pub(super) dns_tcp_port: u16,
    /// Ports of the cluster's name servers.
    pub(super) resolver_ports: BTreeSet<u16>,
    /// `None`: the node has no API proxy that guests could reach.
    pub(super) api: Option<ApiRedirect>,
}

/// A guest's network in one address family.
struct Family {
    /// The nftables keyword of the family: `ip` or `ip6`.
    keyword: &'static str,
    /// The network's ranges, as an nftables value.
    ranges: String,
    gateway: IpAddr,
    masquerade: bool,
}

/// An nftables value that matches any of `items`. A single item is not wrapped in an anonymous set.
fn any_of(items: impl Iterator<Item = String>) -> String {
    let items = Vec::from_iter(items.collect::<BTreeSet<_>>());
    match items.as_slice() {
        [only] => only.clone(),
        _ => format!("{{ {} }}", items.join(", ")),
    }
}

impl GuestRules {
    /// An nftables value that matches the MAC addresses that the guest may send from.
    fn any_own_mac(&self) -> String {
        any_of(
            self.macs
                .iter()
                .map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":")),
        )
    }

    /// The IPv4 addresses that the guest may send from.
    fn sources(&self) -> impl Iterator<Item = String> {
        let own_address = Ipv4Net::from(self.address);
        self.allowed
            .iter()
            .copied()
            .chain([own_address])
            .map(|range| range.to_string())
    }

    /// The IPv4 ranges of the guest's network.
    fn ranges(&self) -> impl Iterator<Item = String> {
        let subnet = format!("{}/{}", layout::network(self.address, self.prefix), self.prefix);
        self.secondary_ranges
            .iter()
            .map(ToString::to_string)
            .chain([subnet])
    }

    /// Matches the guest's packets to the API proxy on its node.
    fn api_match(&self) -> Option<String> {
        Some(self.api?.packet_match(&any_of(self.ranges())))
    }

    fn families(&self) -> Vec<Family> {
        let ipv4 = Family {
            keyword: "ip",
            ranges: any_of(self.ranges()),
            gateway: self.gateway.into(),
            masquerade: true,
        };
        let ipv6 = self.ipv6.as_ref().map(Rules6::subnet).map(|subnet| Family {
            keyword: "ip6",
            ranges: subnet.to_string(),
            gateway: subnet.gateway().into(),
            masquerade: subnet.is_unique_local(),
        });
        std::iter::once(ipv4).chain(ipv6).collect()
    }

    /// Returns each of the guest's chains as a pair of its name and its rules. `groups` are the names of the
    /// guest's security groups in the table; `None` allows all traffic. `shared_ranges` are the address
    /// ranges of the shared network.
    pub(super) fn chains(
        &self,
        groups: Option<&[String]>,
        shared_ranges: &[IpNet],
    ) -> Vec<(&'static str, String)> {
        let families = self.families();
        let mut mark_rules = String::new();
        let mut zone_rules = String::new();
        if self.network != SHARED_NETWORK {
            mark_rules = format!("ct mark set {}\n", layout::mark(self.network));
            zone_rules = format!("ct zone set {}\n", self.network);
        }

        if let Some(api_match) = self.api_match() {
            // These packets never reach the forward hook. This chain runs before the redirection, so the egress
            // rules see the address that the guest has sent them to.
            mark_rules.push_str(&format!("{api_match} goto {}_sends\n", self.tap));
        }

        let mut masquerade_rules = String::new();
        for Family { keyword, ranges, .. } in families.iter().filter(|family| family.masquerade) {
            masquerade_rules.push_str(&format!(
                "{keyword} daddr != {ranges} oifname != \"hv*\" masquerade\n"
            ));
        }

        let mut egress_rules = self.confinement_rules(&families, shared_ranges);
        let mut ingress_rules = String::new();
        if let Some(groups) = groups {
            egress_rules.push_str(ACCEPT_REPLIES);
            egress_rules.push_str(&self.security_group_rules(groups, &families, Direction::Egress));
            ingress_rules.push_str(ACCEPT_REPLIES);
            ingress_rules.push_str(&self.ingress_exemptions());
            ingress_rules.push_str(&self.security_group_rules(groups, &families, Direction::Ingress));
        }
        vec![
            ("speaks", self.anti_spoofing_rules()),
            ("marks", mark_rules),
            ("answers", zone_rules),
            ("asks", self.redirect_rules()),
            ("leaves", masquerade_rules),
            ("calls", self.host_input_rules()),
            ("sends", egress_rules),
            ("receives", ingress_rules),
        ]
    }

    /// Returns the rules that redirect metadata, DNS and API requests to the agent's ports.
    fn redirect_rules(&self) -> String {
        let Self {
            gateway,
            metadata_port,
            dns_udp_port,
            dns_tcp_port,
            ..
        } = self;
        let mut text = format!(
            "ip daddr 169.254.169.254 tcp dport 80 redirect to :{metadata_port}\n\
             ip daddr {gateway} udp dport 53 redirect to :{dns_udp_port}\n\
             ip daddr {gateway} tcp dport 53 redirect to :{dns_tcp_port}\n"
        );
        if let Some((api, api_match)) = self.api.zip(self.api_match()) {
            text.push_str(&format!("{api_match} redirect to :{}\n", api.relay_port));
        }
        if let Some(ipv6) = &self.ipv6 {
            text.push_str(&ipv6.dns_redirect_rules());
        }
        text
    }

    /// Returns the rules for traffic to the host itself. It accepts replies, redirected requests, DHCP and
    /// pings.
    fn host_input_rules(&self) -> String {
        let tap = &self.tap;
        let ipv6_rules = if self.ipv6.is_some() {
            GUEST_INPUT_RULES
        } else {
            ""
        };
        format!(
            "ct state established,related accept\n\
             ct status dnat accept\n\
             meta nfproto ipv4 udp dport 67 accept\n\
             meta nfproto ipv4 icmp type echo-request accept\n\
             {ipv6_rules}\
             counter name {tap}_host drop\n"
        )
    }

    /// Returns the rules that let the node's DHCP replies and neighbor discovery pass any security group.
    fn ingress_exemptions(&self) -> String {
        let gateway = self.gateway;
        let ipv6_rules = if self.ipv6.is_some() {
            INGRESS_EXEMPTIONS
        } else {
            ""
        };
        format!("ip saddr {gateway} udp sport 67 udp dport 68 accept\n{ipv6_rules}")
    }

    /// Returns the anti-spoofing rules. IPv6 packets continue in the chain of [`Self::anti_spoofing_rules6`].
    fn anti_spoofing_rules(&self) -> String {
        let Self { tap, address, .. } = self;
        let ipv6_action = match self.ipv6 {
            Some(_) => format!("goto {tap}_speaks6"),
            None => format!("counter name {tap}_ipv6 drop"),
        };
        let mark_rules = match self.network {
            SHARED_NETWORK => String::new(),
            network => {
                // The node itself serves the metadata address and DHCP broadcasts, so they count as internal.
                let services = ["169.254.169.254", "255.255.255.255"].map(str::to_owned);
                let internal_ranges: Vec<String> = self.ranges().chain(services).collect();
                let mut text = private_network::mark_and_zone_rules(network, "ip", &internal_ranges);
                if let Some(api_match) = self.api_match() {
                    // The relay's replies carry the network's zone. The first zone that a packet gets counts.
                    text.insert_str(0, &format!("{api_match} ct zone set {network}\n"));
                }
                text
            }
        };
        // A DHCP client may send before it has an address, but no guest may act as a DHCP server.
        //
        // The metadata address is open only on port 80, and only from the guest's own address. Other packets
        // to it must not be forwarded: if this host is itself a VM in a cloud, that cloud's metadata service
        // might answer them.
        format!(
            "ether saddr != {macs} counter name {tap}_mac drop\n\
             meta nfproto ipv6 {ipv6_action}\n\
             {mark_rules}\
             ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 accept\n\
             ip daddr 169.254.169.254 ip saddr != {address} counter name {tap}_metadata drop\n\
             ip saddr != {sources} counter name {tap}_source drop\n\
             ip daddr 169.254.169.254 tcp dport 80 accept\n\
             ip daddr 169.254.169.254 counter name {tap}_metadata drop\n\
             udp sport 67 counter name {tap}_dhcp_server drop\n",
            macs = self.any_own_mac(),
            sources = any_of(self.sources()),
        )
    }

    /// Returns the anti-spoofing rules for IPv6; empty for an IPv4-only guest.
    pub(super) fn anti_spoofing_rules6(&self) -> String {
        match &self.ipv6 {
            Some(ipv6) => ipv6.anti_spoofing_rules(&self.tap, &self.macs, self.network),
            None => String::new(),
        }
    }

    /// Returns the egress rules that apply regardless of the guest's security groups.
    fn confinement_rules(&self, families: &[Family], shared_ranges: &[IpNet]) -> String {
        let drop_statement = format!("counter name {}_egress drop\n", self.tap);
        let mut text = String::new();
        for Family { keyword, ranges, .. } in families {
            if self.network != SHARED_NETWORK {
                text.push_str(&private_network::isolation_rules(
                    &self.tap,
                    self.network,
                    keyword,
                    ranges,
                ));
            }
            // Guests may not send to the port of the VXLAN tunnels between nodes. Another node would
            // decapsulate such a packet, whose contents could impersonate any guest.
            text.push_str(&format!(
                "{keyword} daddr != {ranges} udp dport {} {drop_statement}",
                layout::TUNNEL_PORT
            ));
            // Guests may not query the cluster's name servers directly. After NAT, the query would seem to
            // come from this node, which is allowed to resolve all names. Port 53 stays open, because all
            // other DNS servers use it too.
            for port in self.resolver_ports.iter().filter(|port| **port != 53) {
                for protocol in ["tcp", "udp"] {
                    text.push_str(&format!(
                        "{keyword} daddr != {ranges} {protocol} dport {port} {drop_statement}"
                    ));
                }
            }
        }
        // A private network may not reach the shared network. After NAT, a shared-network guest on another
        // node would mistake the packet for external traffic.
        if self.network != SHARED_NETWORK {
            for range in shared_ranges {
                let keyword = if range.addr().is_ipv4() { "ip" } else { "ip6" };
                // These packets have no conntrack status, so the next rule would not match them.
                text.push_str(&format!(
                    "{keyword} daddr {range} ct state invalid,untracked {drop_statement}"
                ));
                // Only connections that DNAT has redirected into the shared network pass.
                text.push_str(&format!(
                    "{keyword} daddr {range} ct status & dnat == 0 {drop_statement}"
                ));
            }
        }
        text
    }

    /// Returns the rules that evaluate the guest's security groups. Each group has two chains per direction:
    /// one for its ordinary rules, and one for its `outside` rules, which apply only if the peer is not a
    /// guest.
    fn security_group_rules(&self, groups: &[String], families: &[Family], direction: Direction) -> String {
        let (peer_device, peer_address) = match direction {
            Direction::Ingress => ("iifname", "saddr"),
            Direction::Egress => ("oifname", "daddr"),
        };
        let direction_name = direction.as_str();
        let drop_statement = format!("counter name {}_{direction_name} drop\n", self.tap);

        // Try the groups' ordinary rules.
        let mut text = String::new();
        for group in groups {
            text.push_str(&format!("jump {group}_{direction_name}\n"));
        }

        // Drop the remaining traffic with other guests, whether they are on this host or elsewhere in the
        // network.
        text.push_str(&format!("{peer_device} \"hv*\" {drop_statement}"));
        for Family {
            keyword,
            ranges,
            gateway,
            ..
        } in families
        {
            text.push_str(&format!(
                "{keyword} {peer_address} {ranges} {keyword} {peer_address} != {gateway} {drop_statement}"
            ));
        }

        // Only peers that are not guests are left. Try the groups' `outside` rules, and drop the rest.
        for group in groups {
            text.push_str(&format!("jump {group}_{direction_name}_outside\n"));
        }
        text.push_str(&drop_statement);
        text
    }

    /// Returns the ARP rules: the guest may claim only its own IP and MAC addresses. The sender 0.0.0.0 is
    /// allowed, because it is used to probe whether an address is free.
    pub(super) fn arp_rules(&self) -> String {
        let tap = &self.tap;
        let macs = self.any_own_mac();
        let senders = any_of(self.sources());
        // The mark makes proxy ARP use the routing table of the guest's network, so the host answers only for
        // neighbors in that network.
        let mark_rule = match self.network {
            SHARED_NETWORK => String::new(),
            network => format!("meta mark set {}\n", layout::mark(network)),
        };
        format!(
            "arp saddr ether != {macs} counter name {tap}_arp drop\n\
             arp saddr ip != 0.0.0.0 arp saddr ip != {senders} counter name {tap}_arp drop\n{mark_rule}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_network_address_follows_from_the_prefix() {
        let address = Ipv4Addr::new(10, 77, 3, 4);
        for (prefix, expected) in [
            (16, "10.77.0.0"),
            (24, "10.77.3.0"),
            (32, "10.77.3.4"),
            (0, "0.0.0.0"),
        ] {
            assert_eq!(layout::network(address, prefix).to_string(), expected);
        }
    }

    fn rules(network: u16) -> GuestRules {
        GuestRules {
            tap: "hv1".to_owned(),
            macs: vec![[2, 0, 0, 0, 0, 9]],
            address: Ipv4Addr::new(10, 77, 0, 9),
            prefix: 16,
            gateway: Ipv4Addr::new(10, 77, 0, 1),
            allowed: Vec::new(),
            secondary_ranges: Vec::new(),
            ipv6: None,
            network,
            metadata_port: 1001,
            dns_udp_port: 1002,
            dns_tcp_port: 1003,
            resolver_ports: BTreeSet::from([53, 5353]),
            api: None,
        }
    }

    #[test]
    fn a_guest_without_security_groups_is_still_confined() {
        let shared: [IpNet; 1] = ["10.88.0.0/16".parse().unwrap()];
        let private_network = 1;
        let no_security_groups = None;
        let chains = rules(private_network).chains(no_security_groups, &shared);
        let chains = std::collections::BTreeMap::from_iter(chains);
        let tunnel = format!("udp dport {} counter name hv1_egress drop", layout::TUNNEL_PORT);
        for (chain, rule) in [
            (
                "speaks",
                "ether saddr != 02:00:00:00:00:09 counter name hv1_mac drop",
            ),
            ("speaks", "meta nfproto ipv6 counter name hv1_ipv6 drop"),
            ("speaks", "ip saddr != 10.77.0.9 counter name hv1_metadata drop"),
            ("speaks", "ip saddr != 10.77.0.9/32 counter name hv1_source drop"),
            (
                "speaks",
                "ip daddr 169.254.169.254 counter name hv1_metadata drop",
            ),
            ("speaks", "udp sport 67 counter name hv1_dhcp_server drop"),
            ("calls", "counter name hv1_host drop"),
            ("sends", tunnel.as_str()),
            (
                "sends",
                "ip daddr != 10.77.0.0/16 tcp dport 5353 counter name hv1_egress drop",
            ),
            (
                "sends",
                "ip daddr != 10.77.0.0/16 udp dport 5353 counter name hv1_egress drop",
            ),
            (
                "sends",
                "ip daddr 10.88.0.0/16 ct state invalid,untracked counter name hv1_egress drop",
            ),
            (
                "sends",
                "ip daddr 10.88.0.0/16 ct status & dnat == 0 counter name hv1_egress drop",
            ),
        ] {
            assert!(chains[chain].contains(rule), "{chain} lacks `{rule}`");
        }
        assert!(!chains["sends"].contains("dport 53 "));
    }

    #[test]
    fn rules_for_the_outside_admit_no_guest_of_this_node_or_of_the_network() {
        let rules = rules(SHARED_NETWORK);
        let text = rules.security_group_rules(&["web".to_owned()], &rules.families(), Direction::Ingress);
        assert_eq!(
            Vec::from_iter(text.lines()),
            [
                "jump web_ingress",
                "iifname \"hv*\" counter name hv1_ingress drop",
                "ip saddr 10.77.0.0/16 ip saddr != 10.77.0.1 counter name hv1_ingress drop",
                "jump web_ingress_outside",
                "counter name hv1_ingress drop",
            ]
        );
    }
}
