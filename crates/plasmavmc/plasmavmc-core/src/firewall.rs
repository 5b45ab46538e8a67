//! Security group rules, which define the connections that may be opened to and from a VM.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use hearth_types::Name;
use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};

use crate::explain::{Explain, Explanation};
use crate::protocol;

/// The security group of VMs that are not assigned to any other.
pub const DEFAULT_GROUP: &str = "default";
/// Maximum number of rules in a security group.
pub const MAX_RULES: usize = 200;
/// Maximum number of security groups of a VM.
pub const MAX_SECURITY_GROUPS: usize = 8;

const ANYONE: &str = "anyone";
const OUTSIDE: &str = "outside";

/// Which side opens the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// The peer connects to the VM.
    Ingress,
    /// The VM connects to the peer.
    Egress,
}

/// The protocol and destination ports that a rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Traffic {
    /// Every protocol.
    Any,
    /// ICMP over IPv4.
    Icmp,
    /// TCP to an inclusive port range.
    Tcp(u16, u16),
    /// UDP to an inclusive port range.
    Udp(u16, u16),
    /// SCTP to an inclusive port range.
    Sctp(u16, u16),
    /// Any other IP protocol, by its number.
    Protocol(u8),
}

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Peer {
    /// Any address, including VMs of other projects.
    Anyone,
    /// Any address that is not a VM: the node itself and the networks behind it.
    Outside,
    /// An IPv4 network in CIDR form. A single address is a /32.
    Network(Ipv4Addr, u8),
    /// The members of a security group of the same project.
    Group(Name),
    /// An IPv6 network in CIDR form. A single address is a /128.
    Network6(Ipv6Addr, u8),
}

/// A rule that allows traffic. Traffic that no rule allows is denied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecurityRule {
    pub direction: Direction,
    pub traffic: Traffic,
    pub peer: Peer,
}

/// An error from parsing a part of a rule. Each variant holds the invalid text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum InvalidRule {
    Direction(String),
    Traffic(String),
    Peer(String),
}

impl Explain for InvalidRule {
    fn explain(&self) -> Explanation {
        match self {
            Self::Direction(value) => Explanation::new(format!("invalid direction `{value}`"))
                .hint("use `ingress` or `egress`"),
            Self::Traffic(value) => Explanation::new(format!("invalid traffic `{value}`"))
                .hint("use `tcp:22`, `udp:8000-8100`, `tcp`, `udp`, `icmp`, `icmpv6`, `any`, or an IP protocol such as `gre` or `proto:47`"),
            Self::Peer(value) => Explanation::new(format!("invalid peer `{value}`"))
                .hint("use a network such as `192.0.2.0/24` or `2001:db8::/32`, a security group, `outside` or `anyone`"),
        }
    }
}

impl Direction {
    /// Returns the name used in the API and CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

impl FromStr for Direction {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        match text {
            "ingress" => Ok(Self::Ingress),
            "egress" => Ok(Self::Egress),
            other => Err(InvalidRule::Direction(other.to_owned())),
        }
    }
}

impl SecurityRule {
    /// Returns whether the protocol and the peer have different address families, in which case no packet can
    /// match.
    #[must_use]
    pub const fn mixes_families(&self) -> bool {
        matches!(
            (self.traffic, &self.peer),
            (Traffic::Icmp, Peer::Network6(..)) | (Traffic::Protocol(protocol::ICMPV6), Peer::Network(..))
        )
    }
}

impl Traffic {
    /// ICMP over IPv6.
    pub const ICMPV6: Self = Self::Protocol(protocol::ICMPV6);

    /// Returns the IP protocol number, or `None` for [`Self::Any`].
    #[must_use]
    pub const fn protocol(self) -> Option<u8> {
        match self {
            Self::Any => None,
            Self::Icmp => Some(protocol::ICMP),
            Self::Tcp(..) => Some(protocol::TCP),
            Self::Udp(..) => Some(protocol::UDP),
            Self::Sctp(..) => Some(protocol::SCTP),
            Self::Protocol(number) => Some(number),
        }
    }

    /// Returns the first and last destination port, if the protocol has ports.
    #[must_use]
    pub const fn ports(self) -> Option<(u16, u16)> {
        match self {
            Self::Tcp(first, last) | Self::Udp(first, last) | Self::Sctp(first, last) => Some((first, last)),
            Self::Any | Self::Icmp | Self::Protocol(_) => None,
        }
    }

    /// Returns the value that matches all traffic of one protocol.
    const fn from_protocol(number: u8) -> Self {
        match number {
            protocol::ICMP => Self::Icmp,
            protocol::TCP => Self::Tcp(1, u16::MAX),
            protocol::UDP => Self::Udp(1, u16::MAX),
            protocol::SCTP => Self::Sctp(1, u16::MAX),
            other => Self::Protocol(other),
        }
    }

    /// Parses a comma-separated list, such as `tcp:80,443`, `80,443/tcp` or `tcp:53,udp:53`.
    ///
    /// # Errors
    /// Fails if an item is invalid or a port has no protocol.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, InvalidRule> {
        let mut list = match Self::parse_protocol_list(text) {
            Some(list) => list,
            None => Self::parse_port_list(text).ok_or_else(|| InvalidRule::Traffic(text.to_owned()))?,
        };
        list.sort_unstable();
        Ok(list)
    }

    /// Parses a list in which a bare port shares the protocol of a neighbouring item. Returns `None` if the
    /// list is invalid.
    fn parse_port_list(text: &str) -> Option<Vec<Self>> {
        let mut items: Vec<TrafficParts<'_>> = text.split(',').map(split_traffic).collect();
        // A bare port takes the protocol before it in `tcp:80,443`, and the one after it in `80,443/tcp`.
        // Reversing the second form lets the loop always inherit from the previous item.
        let protocol_comes_last = !text.trim_start().starts_with(char::is_alphabetic);
        if protocol_comes_last {
            items.reverse();
        }
        let mut list = Vec::new();
        let mut inherited_name = None;
        for item in items {
            let name = item.name.or(inherited_name)?;
            list.push(Self::from_parts(name, item.argument)?);
            // Only an item with ports passes its protocol on, so `tcp,80` is invalid.
            inherited_name = if item.argument.is_some() { Some(name) } else { None };
        }
        Some(list)
    }

    /// Parses a list of whole protocols, such as `esp,47`. Returns `None` if the text is not such a list.
    fn parse_protocol_list(text: &str) -> Option<Vec<Self>> {
        let mut list = Vec::new();
        for item in text.split(',') {
            let number = protocol::by_name(item.trim()).or_else(|| protocol::by_bare_number(item))?;
            list.push(Self::from_protocol(number));
        }
        // In `tcp,47`, the number could be meant as a port, so it is not taken as a protocol.
        if list.len() > 1 && list.iter().any(|traffic| traffic.ports().is_some()) {
            return None;
        }
        Some(list)
    }

    /// Parses one item from the fields of its [`TrafficParts`].
    fn from_parts(name: &str, argument: Option<&str>) -> Option<Self> {
        let keyword = name.to_ascii_lowercase();
        let Some(argument) = argument else {
            return match keyword.as_str() {
                "any" | "all" => Some(Self::Any),
                _ => protocol::by_name(name).map(Self::from_protocol),
            };
        };
        if keyword == "proto" {
            return protocol::by_number(argument).map(Self::from_protocol);
        }
        Self::from_port_range(name, argument)
    }

    /// Parses a protocol's name with `ports` such as `22`, `8000-8100` or `8000:8100`.
    fn from_port_range(name: &str, ports: &str) -> Option<Self> {
        let (first, last) = ports.split_once(['-', ':']).unwrap_or((ports, ports));
        // Port 0 is not usable, but ranges are often written from it.
        let first = first.trim().parse::<u16>().ok()?.max(1);
        let last: u16 = last.trim().parse().ok()?;
        if first > last {
            return None;
        }
        match protocol::by_name(name)? {
            protocol::TCP => Some(Self::Tcp(first, last)),
            protocol::UDP => Some(Self::Udp(first, last)),
            protocol::SCTP => Some(Self::Sctp(first, last)),
            _ => None,
        }
    }
}

/// The text of one [`Traffic`] value, split but not yet checked.
struct TrafficParts<'a> {
    /// A protocol's name, or a keyword such as `any` or `proto`. `None` for a bare number.
    name: Option<&'a str>,
    /// A port or port range, or the protocol number in `proto:47`.
    argument: Option<&'a str>,
}

/// Splits `tcp:22`, `tcp/22`, `22/tcp`, `tcp` or `22`.
fn split_traffic(text: &str) -> TrafficParts<'_> {
    let text = text.trim();
    let starts_with_name = text.starts_with(char::is_alphabetic);
    let (name, argument) = if starts_with_name {
        match text.split_once([':', '/']) {
            Some((name, argument)) => (Some(name), Some(argument)),
            None => (Some(text), None),
        }
    } else {
        match text.split_once('/') {
            Some((argument, name)) => (Some(name), Some(argument)),
            None => (None, Some(text)),
        }
    };
    TrafficParts { name, argument }
}

impl FromStr for Traffic {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        let parts = split_traffic(text);
        if let Some(name) = parts.name
            && let Some(traffic) = Self::from_parts(name, parts.argument)
        {
            return Ok(traffic);
        }
        // A number on its own, such as `47`, can only be a protocol number.
        let number = protocol::by_bare_number(text).ok_or_else(|| InvalidRule::Traffic(text.to_owned()))?;
        Ok(Self::from_protocol(number))
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (protocol, first, last) = match *self {
            Self::Any => return f.write_str("any"),
            Self::Icmp => return f.write_str("icmp"),
            Self::Tcp(first, last) => ("tcp", first, last),
            Self::Udp(first, last) => ("udp", first, last),
            Self::Sctp(first, last) => ("sctp", first, last),
            Self::Protocol(number) => {
                return match protocol::name_of(number) {
                    Some(name) => f.write_str(name),
                    None => write!(f, "proto:{number}"),
                };
            }
        };
        match (first, last) {
            (1, u16::MAX) => f.write_str(protocol),
            _ if first == last => write!(f, "{protocol}:{first}"),
            _ => write!(f, "{protocol}:{first}-{last}"),
        }
    }
}

impl FromStr for Peer {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        let invalid = || InvalidRule::Peer(text.to_owned());
        match text {
            ANYONE => return Ok(Self::Anyone),
            OUTSIDE => return Ok(Self::Outside),
            _ => {}
        }
        if let Ok(address) = text.parse::<Ipv4Addr>() {
            return Ok(Self::Network(address, 32));
        }
        if let Ok(address) = text.parse::<Ipv6Addr>() {
            return Ok(Self::Network6(address, 128));
        }
        let is_ipv6_network = text.contains(':');
        if is_ipv6_network {
            let network: Ipv6Net = text.parse().map_err(|_| invalid())?;
            let has_host_bits = network != network.trunc();
            if has_host_bits {
                return Err(invalid());
            }
            return Ok(Self::Network6(network.addr(), network.prefix_len()));
        }
        let is_ipv4_network = text.contains('/');
        if is_ipv4_network {
            let network = crate::address::parse_cidr(text).ok_or_else(invalid)?;
            return Ok(Self::Network(network.addr(), network.prefix_len()));
        }
        text.parse().map(Self::Group).map_err(|_| invalid())
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anyone => f.write_str(ANYONE),
            Self::Outside => f.write_str(OUTSIDE),
            Self::Network(address, prefix) => write!(f, "{address}/{prefix}"),
            Self::Network6(address, prefix) => write!(f, "{address}/{prefix}"),
            Self::Group(name) => name.fmt(f),
        }
    }
}

/// Returns whether `name` is a peer keyword, which a security group cannot have as its name.
#[must_use]
pub fn is_reserved(name: &Name) -> bool {
    matches!(name.as_str(), ANYONE | OUTSIDE)
}

/// Returns the default egress rule, which allows all outgoing traffic.
#[must_use]
pub const fn allow_all_egress() -> SecurityRule {
    SecurityRule {
        direction: Direction::Egress,
        traffic: Traffic::Any,
        peer: Peer::Anyone,
    }
}

/// Returns the initial rules of a project's default group. They allow ingress from the group's members and
/// from any address that is not a VM, and all egress.
#[must_use]
pub fn default_rules(default_group: &Name) -> Vec<SecurityRule> {
    let ingress = |peer| SecurityRule {
        direction: Direction::Ingress,
        traffic: Traffic::Any,
        peer,
    };
    vec![
        ingress(Peer::Outside),
        ingress(Peer::Group(default_group.clone())),
        allow_all_egress(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_and_peers_round_trip_through_text() {
        for text in [
            "any",
            "icmp",
            "tcp",
            "udp",
            "tcp:22",
            "udp:8000-8100",
            "icmpv6",
            "gre",
            "sctp",
            "sctp:3868",
            "proto:253",
        ] {
            assert_eq!(text.parse::<Traffic>().unwrap().to_string(), text);
        }
        for text in [
            "anyone",
            "outside",
            "192.0.2.0/24",
            "0.0.0.0/0",
            "10.0.0.1/32",
            "web",
            "2001:db8::/32",
            "::/0",
        ] {
            assert_eq!(text.parse::<Peer>().unwrap().to_string(), text);
        }
        assert_eq!("10.0.0.1".parse::<Peer>().unwrap().to_string(), "10.0.0.1/32");
    }

    #[test]
    fn the_notations_of_other_firewalls_are_understood() {
        for (text, expected) in [
            ("TCP:22", "tcp:22"),
            ("TCP", "tcp"),
            ("22/tcp", "tcp:22"),
            ("tcp/22", "tcp:22"),
            ("8000:8100/UDP", "udp:8000-8100"),
            ("tcp:0-65535", "tcp"),
            ("udp:0-1023", "udp:1-1023"),
            ("ALL", "any"),
            ("47", "gre"),
            ("253", "proto:253"),
            ("proto:22", "proto:22"),
            ("6", "tcp"),
            ("proto:1", "icmp"),
            ("IPv6-ICMP", "icmpv6"),
            ("esp,47,112", "gre esp vrrp"),
            ("udp:500,4500,esp", "udp:500 udp:4500 esp"),
            ("tcp:22,47", "tcp:22 tcp:47"),
            ("tcp:80,443", "tcp:80 tcp:443"),
            ("tcp:80, 8000-8100", "tcp:80 tcp:8000-8100"),
            ("80,443/tcp,53,123/udp", "tcp:80 tcp:443 udp:53 udp:123"),
            ("tcp:22,udp:53,123,icmp", "icmp tcp:22 udp:53 udp:123"),
        ] {
            let list = Traffic::parse_list(text).unwrap();
            assert_eq!(
                Vec::from_iter(list.iter().map(Traffic::to_string)).join(" "),
                expected
            );
        }
    }

    #[test]
    fn invalid_traffic_and_peers_are_rejected() {
        for bad in [
            "",
            "quic",
            "gre:1",
            "256",
            "0",
            "proto",
            "proto:44",
            "tcp,47",
            "tcp:",
            "tcp:0",
            "tcp:70000",
            "tcp:9-8",
            "icmp:8",
            "any:1",
            "22",
            "22/icmp",
            "tcp:80,",
            "tcp,80",
            "80,tcp",
            "80,443",
            "tcp:80 443",
        ] {
            assert!(bad.parse::<Traffic>().is_err(), "{bad}");
            assert!(Traffic::parse_list(bad).is_err(), "{bad}");
        }
        for bad in [
            "",
            "10.0.0.1/24",
            "10.0.0.0/33",
            "10.0.0/8",
            "Web",
            "a b",
            "2001:db8::1/32",
            "::/129",
        ] {
            assert!(bad.parse::<Peer>().is_err(), "{bad}");
        }
    }
}
