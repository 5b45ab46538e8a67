//! What the node's nftables say of one guest: it may only speak as itself, of this machine it reaches its DHCP, DNS and
//! metadata services and nothing else, and with anybody else it speaks as its security groups allow.
//!
//! A conversation is judged by its beginning: packets that answer pass (`ct direction reply`), those of the side that
//! began are judged each time. So a rule that is taken back ends what it had allowed, and nothing else.
//!
//! An ordinary port's chains have no anonymous sets (`{ a, b }`): the time to load them grows with the square of their number.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use plasmavmc_core::Direction;

use super::ipv6::rules::{CALLS, RECEIVES, Rules6};
use super::{layout, own};

/// Why packets are dropped; each has a counter per guest.
pub(super) const REASONS: [&str; 11] = [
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

/// The places where packets of guests pass: each has a base chain `at_PLACE`, which sends a packet to its guest's own
/// chain by the map `PLACE`.
pub(super) struct Place {
    pub(super) name: &'static str,
    /// Type, hook and priority.
    pub(super) hook: &'static str,
    /// By which device the guest is known.
    pub(super) device: &'static str,
    /// The map; other places may have the same.
    pub(super) map: &'static str,
}

const fn place(name: &'static str, hook: &'static str, device: &'static str, map: &'static str) -> Place {
    Place {
        name,
        hook,
        device,
        map,
    }
}

/// Sending and receiving are two base chains: what is accepted in one is still judged by the other.
pub(super) const PLACES: [Place; 10] = [
    place(
        "speaks",
        "filter hook prerouting priority raw",
        "iifname",
        "speaks",
    ),
    place(
        "marks",
        "filter hook prerouting priority mangle",
        "iifname",
        "marks",
    ),
    place("answers", "filter hook output priority raw", "oifname", "answers"),
    place("asks", "nat hook prerouting priority dstnat", "iifname", "asks"),
    place(
        "leaves",
        "nat hook postrouting priority srcnat",
        "iifname",
        "leaves",
    ),
    place("calls", "filter hook input priority filter", "iifname", "calls"),
    place("sends", "filter hook forward priority 0", "iifname", "sends"),
    place(
        "receives",
        "filter hook forward priority 1",
        "oifname",
        "receives",
    ),
    place("hears", "filter hook output priority 0", "oifname", "receives"),
    // The node's connections to a forwarded port of its own address. The output hook sees them on their way to loopback.
    place(
        "redirected",
        "filter hook postrouting priority 0",
        "meta iif 0 ct status dnat ct direction original oifname",
        "receives",
    ),
];

/// One port of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GuestRules {
    pub(super) tap: String,
    /// Its MAC address, and any others that it may send from.
    pub(super) macs: Vec<[u8; 6]>,
    pub(super) address: Ipv4Addr,
    pub(super) prefix: u8,
    pub(super) gateway: Ipv4Addr,
    /// Further source addresses.
    pub(super) allowed: Vec<Ipv4Net>,
    /// Ranges that belong to its network like the subnet.
    pub(super) secondary_ranges: Vec<Ipv4Net>,
    /// `None`: all IPv6 is dropped.
    pub(super) ipv6: Option<Rules6>,
    /// Number of the project's network; 0: the one that all projects share.
    pub(super) network: u16,
    /// Ports where this guest's services really listen.
    pub(super) metadata_port: u16,
    pub(super) dns_udp_port: u16,
    pub(super) dns_tcp_port: u16,
    /// Ports of the cluster's name servers.
    pub(super) resolver_ports: BTreeSet<u16>,
}

/// A guest's network in one address family.
struct Family {
    /// `ip` or `ip6`.
    ip: &'static str,
    /// The network's ranges, as an nftables value.
    ranges: String,
    gateway: IpAddr,
    masquerade: bool,
}

/// An nftables value that matches any of `items`.
fn any_of(items: impl Iterator<Item = String>) -> String {
    let items = Vec::from_iter(items.collect::<BTreeSet<_>>());
    match items.as_slice() {
        [only] => only.clone(),
        _ => format!("{{ {} }}", items.join(", ")),
    }
}

impl GuestRules {
    fn macs(&self) -> String {
        any_of(
            self.macs
                .iter()
                .map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":")),
        )
    }

    /// The IPv4 addresses that it may send from.
    fn sources(&self) -> impl Iterator<Item = String> {
        let own = Ipv4Net::from(self.address);
        self.allowed
            .iter()
            .copied()
            .chain([own])
            .map(|range| range.to_string())
    }

    /// The IPv4 ranges of its network.
    fn ranges(&self) -> impl Iterator<Item = String> {
        let subnet = format!("{}/{}", layout::network(self.address, self.prefix), self.prefix);
        self.secondary_ranges
            .iter()
            .map(ToString::to_string)
            .chain([subnet])
    }

    fn families(&self) -> Vec<Family> {
        let ipv4 = Family {
            ip: "ip",
            ranges: any_of(self.ranges()),
            gateway: self.gateway.into(),
            masquerade: true,
        };
        let ipv6 = self.ipv6.as_ref().map(Rules6::subnet).map(|subnet| Family {
            ip: "ip6",
            ranges: subnet.to_string(),
            gateway: subnet.gateway().into(),
            masquerade: subnet.is_unique_local(),
        });
        std::iter::once(ipv4).chain(ipv6).collect()
    }

    /// The guest's own chains, by map. `groups` are its security groups' names in the table; with `None`, everything may pass.
    /// `shared` are the ranges of the shared network.
    pub(super) fn chains(&self, groups: Option<&[String]>, shared: &[IpNet]) -> Vec<(&'static str, String)> {
        let Self {
            tap,
            gateway,
            network,
            metadata_port,
            dns_udp_port,
            dns_tcp_port,
            ..
        } = self;
        let families = self.families();
        let mut marks = String::new();
        let mut answers = String::new();
        if *network > 0 {
            marks = format!("ct mark set {}\n", layout::mark(*network));
            answers = format!("ct zone set {network}\n");
        }
        let mut asks = format!(
            "ip daddr 169.254.169.254 tcp dport 80 redirect to :{metadata_port}\n\
             ip daddr {gateway} udp dport 53 redirect to :{dns_udp_port}\n\
             ip daddr {gateway} tcp dport 53 redirect to :{dns_tcp_port}\n"
        );
        let mut leaves = String::new();
        for Family { ip, ranges, .. } in families.iter().filter(|family| family.masquerade) {
            leaves.push_str(&format!("{ip} daddr != {ranges} oifname != \"hv*\" masquerade\n"));
        }
        let mut calls6 = "";
        let mut receives6 = "";
        if let Some(ipv6) = &self.ipv6 {
            asks.push_str(&ipv6.asks());
            calls6 = CALLS;
            receives6 = RECEIVES;
        }
        let calls = format!(
            "ct state established,related accept\n\
             ct status dnat accept\n\
             meta nfproto ipv4 udp dport 67 accept\n\
             meta nfproto ipv4 icmp type echo-request accept\n\
             {calls6}counter name {tap}_host drop\n"
        );
        let mut sends = self.confinement(&families, shared);
        let mut receives = String::new();
        if let Some(groups) = groups {
            let replies = "ct direction reply accept\nct state related accept\n";
            sends.push_str(replies);
            sends.push_str(&self.filter(groups, &families, Direction::Egress));
            receives = format!(
                "{replies}ip saddr {gateway} udp sport 67 udp dport 68 accept\n{receives6}{}",
                self.filter(groups, &families, Direction::Ingress)
            );
        }
        vec![
            ("speaks", self.speaks()),
            ("marks", marks),
            ("answers", answers),
            ("asks", asks),
            ("leaves", leaves),
            ("calls", calls),
            ("sends", sends),
            ("receives", receives),
        ]
    }

    /// Anti-spoofing. IPv6 packets go on to [`Self::speaks6`].
    fn speaks(&self) -> String {
        let Self { tap, address, .. } = self;
        let ipv6 = match self.ipv6 {
            Some(_) => format!("goto {tap}_speaks6"),
            None => format!("counter name {tap}_ipv6 drop"),
        };
        let marked = match self.network {
            0 => String::new(),
            own => {
                let services = ["169.254.169.254", "255.255.255.255"].map(str::to_owned);
                own::speaks(own, "ip", &Vec::from_iter(self.ranges().chain(services)))
            }
        };
        // Without the rules for the metadata address its packets would go on to the outside, where a cloud that this
        // machine itself is a guest of may answer them.
        format!(
            "ether saddr != {macs} counter name {tap}_mac drop\n\
             meta nfproto ipv6 {ipv6}\n\
             {marked}\
             ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 accept\n\
             ip daddr 169.254.169.254 ip saddr != {address} counter name {tap}_metadata drop\n\
             ip saddr != {sources} counter name {tap}_source drop\n\
             ip daddr 169.254.169.254 tcp dport 80 accept\n\
             ip daddr 169.254.169.254 counter name {tap}_metadata drop\n\
             udp sport 67 counter name {tap}_dhcp_server drop\n",
            macs = self.macs(),
            sources = any_of(self.sources()),
        )
    }

    /// Anti-spoofing for IPv6; empty for an IPv4-only guest.
    pub(super) fn speaks6(&self) -> String {
        let ipv6 = self.ipv6.as_ref();
        ipv6.map_or_else(String::new, |ipv6| {
            ipv6.speaks(&self.tap, &self.macs, self.network)
        })
    }

    /// What it cannot send, whatever its security groups allow.
    fn confinement(&self, families: &[Family], shared: &[IpNet]) -> String {
        let drop = format!("counter name {}_egress drop\n", self.tap);
        let mut text = String::new();
        for Family { ip, ranges, .. } in families {
            if self.network > 0 {
                text.push_str(&own::sends(&self.tap, self.network, ip, ranges));
            }
            // On another node, a forged tunnel packet would come out as any guest's.
            text.push_str(&format!(
                "{ip} daddr != {ranges} udp dport {} {drop}",
                layout::TUNNEL_PORT
            ));
            // The name server of another node would take it for this node, which sees all names. (Port 53 is everybody's.)
            for port in self.resolver_ports.iter().filter(|port| **port != 53) {
                for protocol in ["tcp", "udp"] {
                    text.push_str(&format!("{ip} daddr != {ranges} {protocol} dport {port} {drop}"));
                }
            }
        }
        // After NAT, a guest of the shared network on another node would take the packet for one from outside.
        for range in shared.iter().filter(|_| self.network > 0) {
            let ip = if range.addr().is_ipv4() { "ip" } else { "ip6" };
            text.push_str(&format!("{ip} daddr {range} ct state invalid,untracked {drop}"));
            text.push_str(&format!("{ip} daddr {range} ct status & dnat == 0 {drop}"));
        }
        text
    }

    /// Its security groups. Their rules for `outside` apply only if the peer is not a guest.
    fn filter(&self, groups: &[String], families: &[Family], direction: Direction) -> String {
        let (device, peer) = match direction {
            Direction::Ingress => ("iifname", "saddr"),
            Direction::Egress => ("oifname", "daddr"),
        };
        let side = direction.as_str();
        let drop = format!("counter name {}_{side} drop\n", self.tap);
        let jumps = |suffix: &str| -> String {
            groups
                .iter()
                .map(|group| format!("jump {group}_{side}{suffix}\n"))
                .collect()
        };
        let mut text = format!("{}{device} \"hv*\" {drop}", jumps(""));
        for Family {
            ip, ranges, gateway, ..
        } in families
        {
            text.push_str(&format!("{ip} {peer} {ranges} {ip} {peer} != {gateway} {drop}"));
        }
        format!("{text}{}{drop}", jumps("_outside"))
    }

    /// What it may say in ARP: that its addresses have its MAC addresses. Sender 0.0.0.0 asks whether an address is free.
    pub(super) fn arp(&self) -> String {
        let tap = &self.tap;
        let macs = self.macs();
        let senders = any_of(self.sources());
        // This machine answers for the neighbours that it has a way to: the one of the guest's network.
        let marked = match self.network {
            0 => String::new(),
            own => format!("meta mark set {}\n", layout::mark(own)),
        };
        format!(
            "arp saddr ether != {macs} counter name {tap}_arp drop\n\
             arp saddr ip != 0.0.0.0 arp saddr ip != {senders} counter name {tap}_arp drop\n{marked}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_of_addresses() {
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
        }
    }

    #[test]
    fn a_guest_without_security_groups_is_still_confined() {
        let shared: [IpNet; 1] = ["10.88.0.0/16".parse().unwrap()];
        let chains = std::collections::BTreeMap::from_iter(rules(1).chains(None, &shared));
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
        let rules = rules(0);
        let text = rules.filter(&["web".to_owned()], &rules.families(), Direction::Ingress);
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
