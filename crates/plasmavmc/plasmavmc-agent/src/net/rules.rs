//! What the node's nftables say of one guest: it may only speak as itself, of this machine it reaches its DHCP, DNS and
//! metadata services and nothing else, and with anybody else it speaks as its security groups allow.
//!
//! A conversation is judged by its beginning: packets that answer pass (`ct direction reply`), those of the side that
//! began are judged each time. So a rule that is taken back ends what it had allowed, and nothing else.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::{layout, own};

/// Why packets are dropped; each has a counter per guest.
pub(super) const REASONS: [&str; 9] = [
    "mac",
    "arp",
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
pub(super) const PLACES: [Place; 9] = [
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
];

/// One guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GuestRules {
    pub(super) tap: String,
    pub(super) mac: String,
    pub(super) address: Ipv4Addr,
    pub(super) prefix: u8,
    pub(super) gateway: Ipv4Addr,
    /// Number of the project's network; 0: the one that all projects share.
    pub(super) network: u16,
    /// Ports where this guest's services really listen.
    pub(super) metadata_port: u16,
    pub(super) dns_udp_port: u16,
    pub(super) dns_tcp_port: u16,
    /// Ports of the cluster's name servers.
    pub(super) resolver_ports: BTreeSet<u16>,
}

impl GuestRules {
    /// The guest's own chains, by place. `groups` are its security groups' names in the table; `None`: nobody has said
    /// what may pass, so everything may.
    pub(super) fn chains(&self, groups: Option<&[String]>) -> Vec<(&'static str, String)> {
        let Self {
            tap,
            mac,
            address,
            prefix,
            gateway,
            network: own,
            metadata_port,
            dns_udp_port,
            dns_tcp_port,
            resolver_ports,
        } = self;
        let subnet = format!("{}/{prefix}", layout::network(*address, *prefix));
        let mut marked = String::new();
        let (mut marks, mut answers, mut apart) = (String::new(), String::new(), String::new());
        if *own > 0 {
            marked = own::speaks(*own, &subnet);
            marks = format!("ct mark set {}\n", layout::mark(*own));
            answers = format!("ct zone set {own}\n");
            apart = own::sends(tap, *own, &subnet);
        }
        // Without the rules for the metadata address its packets would go on to the outside, where a cloud that this
        // machine itself is a guest of may answer them.
        let speaks = format!(
            "ether saddr != {mac} counter name {tap}_mac drop\n\
             meta nfproto ipv6 counter name {tap}_ipv6 drop\n\
             {marked}\
             ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 accept\n\
             ip daddr 169.254.169.254 ip saddr != {address} counter name {tap}_metadata drop\n\
             ip saddr != {address} counter name {tap}_source drop\n\
             ip daddr 169.254.169.254 tcp dport 80 accept\n\
             ip daddr 169.254.169.254 counter name {tap}_metadata drop\n\
             udp sport 67 counter name {tap}_dhcp_server drop\n"
        );
        let asks = format!(
            "ip daddr 169.254.169.254 tcp dport 80 redirect to :{metadata_port}\n\
             ip daddr {gateway} udp dport 53 redirect to :{dns_udp_port}\n\
             ip daddr {gateway} tcp dport 53 redirect to :{dns_tcp_port}\n"
        );
        let leaves = format!("ip daddr != {subnet} oifname != \"hv*\" masquerade\n");
        let calls = format!(
            "ct state established,related accept\n\
             ct status dnat accept\n\
             udp dport 67 accept\n\
             icmp type echo-request accept\n\
             counter name {tap}_host drop\n"
        );
        // What goes to other machines in tunnels comes out as a guest's there.
        let forged = layout::TUNNEL_PORT;
        apart.push_str(&format!(
            "ip daddr != {subnet} udp dport {forged} counter name {tap}_egress drop\n"
        ));
        // The name server of another machine would take it for its node, who sees all names. (Port 53 is everybody's.)
        for resolver_port in resolver_ports.iter().filter(|port| **port != 53) {
            apart.push_str(&format!(
                "ip daddr != {subnet} meta l4proto {{ tcp, udp }} th dport {resolver_port} counter name {tap}_egress drop\n"
            ));
        }
        let (mut sends, mut receives) = (apart.clone(), String::new());
        if let Some(groups) = groups {
            let jumps =
                |side: &str| -> String { groups.iter().map(|g| format!("jump {g}_{side}\n")).collect() };
            sends = format!(
                "{apart}ct direction reply accept\nct state related accept\n{}counter name {tap}_egress drop\n",
                jumps("egress")
            );
            receives = format!(
                "ct direction reply accept\nct state related accept\n\
                 ip saddr {gateway} udp sport 67 udp dport 68 accept\n{}counter name {tap}_ingress drop\n",
                jumps("ingress")
            );
        }
        vec![
            ("speaks", speaks),
            ("marks", marks),
            ("answers", answers),
            ("asks", asks),
            ("leaves", leaves),
            ("calls", calls),
            ("sends", sends),
            ("receives", receives),
        ]
    }

    /// What it may say in ARP: that its address has its MAC address. Sender 0.0.0.0 asks whether an address is free.
    pub(super) fn arp(&self) -> String {
        let Self {
            tap, mac, address, ..
        } = self;
        // This machine answers for the neighbours that it has a way to: the one of the guest's network.
        let marked = match self.network {
            0 => String::new(),
            own => format!("meta mark set {}\n", layout::mark(own)),
        };
        format!(
            "arp saddr ether != {mac} counter name {tap}_arp drop\n\
             arp saddr ip != {{ 0.0.0.0, {address} }} counter name {tap}_arp drop\n{marked}"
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
}
