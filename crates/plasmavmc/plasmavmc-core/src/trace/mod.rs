//! Predicts what happens to the first packet of a connection, and reports which rule or route decides it.
//!
//! The module models the agent's nftables rules, and the agent's tests compare it with real packets. A
//! [`Topology`] contains only one project, so a trace cannot reveal anything about another.
//!
//! A [`Port`] is a VM's NIC, not a TCP or UDP port. A NIC's *neighbors* are the addresses in its network.
//! That network, a [`Segment`], is either the one that all projects share or a private one.

mod external;
#[cfg(test)]
mod tests;
mod topology;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hearth_types::Name;
use ipnet::IpNet;

use crate::explain::{Explain, Explanation};
use crate::protocol::{ICMP, ICMPV6, TCP, UDP};
use crate::{Direction, Peer, SecurityRule, Subnet6, Traffic};
pub use external::{External, Forward};
pub use topology::{Port, Segment, Topology};

const HTTP_PORT: u16 = 80;
const DNS_PORT: u16 = 53;
const DHCP_PORT: u16 = 67;
/// The UDP port of the tunnels between nodes.
pub const TUNNEL_PORT: u16 = 14789;
/// The address of the metadata service.
pub const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
/// The IPv6 metadata addresses of EC2 and GCE. A node may itself be a VM in one of those clouds.
pub const FOREIGN_METADATA: [Ipv6Addr; 2] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
];

/// The sender or the receiver of a packet.
#[derive(Clone, Copy, Debug)]
pub enum Endpoint<'a> {
    /// A NIC of the project.
    Port(&'a Port),
    /// Any address.
    Address(IpAddr),
}

/// The packet to trace.
#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    pub from: Endpoint<'a>,
    pub to: Endpoint<'a>,
    /// A single protocol, with a single port if the protocol has ports.
    pub traffic: Traffic,
    /// Whether to use IPv6 between two NICs. An IPv6 address or `icmpv6` implies it.
    pub ipv6: bool,
}

/// The result of a step or of a whole trace, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The packet passes.
    Allowed,
    /// The result depends on something outside the project.
    Unknown,
    /// The packet is dropped.
    Dropped,
}

/// The point on the packet's path at which a step is decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The sender.
    Source,
    /// The route between sender and receiver.
    Route,
    /// The sender's security groups.
    Egress,
    /// The receiver's security groups.
    Ingress,
    /// The receiver.
    Destination,
}

/// One decision about the packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub stage: Stage,
    pub verdict: Verdict,
    /// The reason for the verdict, as shown to users.
    pub detail: String,
    /// The security group and its rule that allow the packet.
    pub rule: Option<(Name, SecurityRule)>,
}

/// The decisions about a packet, in the order in which they are made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trace {
    /// The source address. `None` if the sender has no address of the packet's family.
    pub source: Option<IpAddr>,
    /// The destination address. `None` if the receiver has no address of the packet's family.
    pub destination: Option<IpAddr>,
    pub steps: Vec<Step>,
}

/// Why a packet cannot be traced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum TraceError {
    /// The traffic covers several protocols or ports.
    NotOnePacket(Traffic),
    /// The packet mixes IPv4 and IPv6.
    MixedFamilies,
    /// No NIC of the project is involved.
    NoVm,
    /// Both ends are the same NIC.
    SameEnd(String),
}

impl Explain for TraceError {
    fn explain(&self) -> Explanation {
        match self {
            Self::NotOnePacket(value) => Explanation::new(format!("`{value}` is not a single packet"))
                .hint("name one protocol and port, such as `tcp:443`, `icmp` or `gre`"),
            Self::MixedFamilies => Explanation::new("the packet mixes IPv4 and IPv6")
                .hint("use addresses of one family, `icmp` with IPv4 and `icmpv6` with IPv6"),
            Self::NoVm => Explanation::new("neither end is a VM of this project")
                .hint("name a VM, one of its addresses, or a floating IP as the receiver"),
            Self::SameEnd(value) => Explanation::new(format!(
                "both ends are `{value}`, so the packet never leaves the guest"
            ))
            .hint("name two different ends"),
        }
    }
}

impl Verdict {
    /// Returns the name used in the API and CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Unknown => "unknown",
            Self::Dropped => "dropped",
        }
    }
}

impl Stage {
    /// Returns the name used in the API and CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Route => "route",
            Self::Egress => "egress",
            Self::Ingress => "ingress",
            Self::Destination => "destination",
        }
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shared => f.write_str("the shared network"),
            Self::Private(name) => write!(f, "private network `{name}`"),
        }
    }
}

impl Trace {
    /// Returns the worst verdict of all steps.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let worst = self.steps.iter().map(|step| step.verdict).max();
        worst.unwrap_or(Verdict::Unknown)
    }
}

fn step(stage: Stage, verdict: Verdict, detail: impl Into<String>) -> Step {
    Step {
        stage,
        verdict,
        detail: detail.into(),
        rule: None,
    }
}

/// Returns a step that drops the packet if the NIC has no address of its family or the VM is not running.
/// Returns `None` if the NIC is usable, or if this end of the packet is not a NIC.
fn check_nic_state(stage: Stage, nic: Option<&Port>, ipv6: bool) -> Option<Step> {
    let nic = nic?;
    let problem = if nic.address_of(ipv6).is_none() {
        "has no IPv6 address"
    } else if !nic.running {
        "is not running"
    } else {
        return None;
    };
    Some(step(stage, Verdict::Dropped, format!("`{}` {problem}", nic.name)))
}

/// An endpoint's address, and its NIC if that belongs to the project.
#[derive(Clone, Copy)]
struct ResolvedEndpoint<'a> {
    nic: Option<&'a Port>,
    address: IpAddr,
}

/// A packet whose endpoints have been resolved.
struct Flow<'a> {
    topology: &'a Topology,
    from: ResolvedEndpoint<'a>,
    to: ResolvedEndpoint<'a>,
    traffic: Traffic,
    protocol: u8,
    /// The destination port, if the protocol has ports.
    destination_port: Option<u16>,
}

/// Chooses the NICs that a packet between two VMs uses: the first pair in the same network, or else each VM's
/// first NIC, which has the default route.
#[must_use]
pub fn choose_endpoints<'a>(
    senders: &[Endpoint<'a>],
    receivers: &[Endpoint<'a>],
) -> Option<(Endpoint<'a>, Endpoint<'a>)> {
    for &from in senders {
        for &to in receivers {
            if are_in_same_network(from, to) {
                return Some((from, to));
            }
        }
    }
    Some((*senders.first()?, *receivers.first()?))
}

fn are_in_same_network(from: Endpoint<'_>, to: Endpoint<'_>) -> bool {
    match (from, to) {
        (Endpoint::Port(from), Endpoint::Port(to)) => from.segment == to.segment,
        (Endpoint::Port(nic), Endpoint::Address(address)) => nic.is_neighbor(address),
        (Endpoint::Address(address), Endpoint::Port(nic)) => nic.is_neighbor(address),
        (Endpoint::Address(_), Endpoint::Address(_)) => false,
    }
}

/// Returns whether the packet is IPv6, or an error if its parts imply both families.
fn is_ipv6_packet(packet: &Packet<'_>, protocol: u8) -> Result<bool, TraceError> {
    let mut implies_ipv4 = protocol == ICMP;
    let mut implies_ipv6 = protocol == ICMPV6 || packet.ipv6;
    for endpoint in [packet.from, packet.to] {
        match endpoint {
            Endpoint::Address(IpAddr::V4(_)) => implies_ipv4 = true,
            Endpoint::Address(IpAddr::V6(_)) => implies_ipv6 = true,
            Endpoint::Port(_) => {}
        }
    }
    if implies_ipv4 && implies_ipv6 {
        return Err(TraceError::MixedFamilies);
    }
    Ok(implies_ipv6)
}

/// Traces a packet through the project's network.
///
/// # Errors
/// Fails unless `packet` describes a single packet from or to a NIC of the project.
pub fn trace<'a>(topology: &'a Topology, packet: &Packet<'a>) -> Result<Trace, TraceError> {
    let traffic = packet.traffic;
    if traffic.ports().is_some_and(|(first, last)| first != last) {
        return Err(TraceError::NotOnePacket(traffic));
    }
    let protocol = traffic.protocol().ok_or(TraceError::NotOnePacket(traffic))?;
    let ipv6 = is_ipv6_packet(packet, protocol)?;

    // An address that a NIC may use besides its own resolves to that NIC only if the NIC at the other end is
    // in the same network. Each end therefore depends on the other, so the receiver is looked up twice.
    let nic_at = |end: Endpoint<'a>, other_nic: Option<&Port>| match end {
        Endpoint::Port(nic) => Some(nic),
        Endpoint::Address(address) => topology.owner(address, other_nic),
    };
    let provisional_receiver = nic_at(packet.to, None);
    let sender = nic_at(packet.from, provisional_receiver);
    let receiver = nic_at(packet.to, sender);

    let address_at = |end: Endpoint<'a>| match end {
        Endpoint::Port(nic) => nic.address_of(ipv6),
        Endpoint::Address(address) => Some(address),
    };
    let source = address_at(packet.from);
    let destination = address_at(packet.to);

    let is_to_external = destination.is_some_and(|address| topology.external_at(address).is_some());
    if sender.is_none() && receiver.is_none() && !is_to_external {
        return Err(TraceError::NoVm);
    }
    if let (Some(sender), Some(receiver)) = (sender, receiver)
        && sender == receiver
    {
        return Err(TraceError::SameEnd(sender.name.clone()));
    }

    let mut steps = Vec::new();
    steps.extend(check_nic_state(Stage::Source, sender, ipv6));
    // An address is missing only if a NIC has no IPv6, which `check_nic_state` reports.
    if let (Some(source), Some(destination)) = (source, destination) {
        let flow = Flow {
            topology,
            from: ResolvedEndpoint {
                nic: sender,
                address: source,
            },
            to: ResolvedEndpoint {
                nic: receiver,
                address: destination,
            },
            traffic,
            protocol,
            destination_port: traffic.ports().map(|(port, _)| port),
        };
        steps.extend(flow.steps());
    }
    steps.extend(check_nic_state(Stage::Destination, receiver, ipv6));
    Ok(Trace {
        source,
        destination,
        steps,
    })
}

impl Flow<'_> {
    fn steps(&self) -> Vec<Step> {
        if let Some(sender) = self.from.nic
            && let Some(local) = self.node_local_step(sender)
        {
            return vec![local];
        }
        if let Some(floating_ip_or_balancer) = self.topology.external_at(self.to.address) {
            return self.steps_via_external(floating_ip_or_balancer);
        }
        let route = self.route();
        if route.verdict == Verdict::Dropped {
            return vec![route];
        }
        let mut steps = vec![route];
        if let Some(sender) = self.from.nic {
            steps.push(self.security_group_step(sender, Direction::Egress, self.to));
        }
        if let Some(receiver) = self.to.nic {
            steps.push(self.security_group_step(receiver, Direction::Ingress, self.from));
        }
        steps
    }

    /// Returns the step for a packet to the metadata service or the gateway, and `None` for any other packet.
    /// The sender's node handles these two destinations itself, regardless of security groups.
    fn node_local_step(&self, sender: &Port) -> Option<Step> {
        let to = self.to.address;
        let is_metadata = to == METADATA || FOREIGN_METADATA.iter().any(|address| to == *address);
        let (verdict, detail) = if is_metadata {
            self.metadata_verdict()
        } else if sender.is_gateway(to) {
            self.gateway_verdict()
        } else {
            return None;
        };
        Some(step(Stage::Destination, verdict, detail))
    }

    fn metadata_verdict(&self) -> (Verdict, &'static str) {
        let is_http = self.protocol == TCP && self.destination_port == Some(HTTP_PORT);
        if self.to.address == METADATA && is_http {
            (Verdict::Allowed, "the metadata service is always reachable")
        } else {
            (
                Verdict::Dropped,
                "the metadata service answers only on 169.254.169.254, tcp:80",
            )
        }
    }

    fn gateway_verdict(&self) -> (Verdict, &'static str) {
        match (self.protocol, self.destination_port) {
            (TCP | UDP, Some(DNS_PORT)) => {
                (Verdict::Allowed, "the gateway's DNS resolver is always reachable")
            }
            (UDP, Some(DHCP_PORT)) if self.to.address.is_ipv4() => {
                (Verdict::Allowed, "the gateway's DHCP server is always reachable")
            }
            (ICMP | ICMPV6, _) => (Verdict::Allowed, "the gateway always answers pings"),
            _ => (Verdict::Dropped, "the gateway serves only DHCP, DNS and pings"),
        }
    }

    fn route(&self) -> Step {
        if let Some(sender) = self.from.nic
            && self.goes_to_reserved_port(sender)
        {
            let detail = format!(
                "{} is reserved for the cluster, and cannot leave the sender's subnet",
                self.traffic
            );
            return step(Stage::Route, Verdict::Dropped, detail);
        }
        let (verdict, detail) = match (self.from.nic, self.to.nic) {
            (Some(sender), Some(receiver)) if sender.segment == receiver.segment => {
                (Verdict::Allowed, format!("both are in {}", sender.segment))
            }
            (Some(sender), Some(receiver)) => (
                Verdict::Dropped,
                format!("no route from {} to {}", sender.segment, receiver.segment),
            ),
            (Some(sender), None) => self.outbound(sender),
            (None, Some(receiver)) => self.inbound(receiver),
            (None, None) => unreachable!("one end of a flow is a NIC"),
        };
        step(Stage::Route, verdict, detail)
    }

    /// Returns whether the packet goes to the cluster's tunnel or resolver port outside the sender's subnet.
    /// The resolver port is reserved only if it is not the standard DNS port.
    fn goes_to_reserved_port(&self, sender: &Port) -> bool {
        let reserved = match (self.protocol, self.destination_port) {
            (UDP, Some(TUNNEL_PORT)) => true,
            (TCP | UDP, Some(port)) => port == self.topology.resolver_port && port != DNS_PORT,
            _ => false,
        };
        reserved && !sender.is_neighbor(self.to.address)
    }

    /// Routes a packet from a NIC to an address that is not one of the project's NICs.
    fn outbound(&self, sender: &Port) -> (Verdict, String) {
        let to = self.to.address;
        let segment = &sender.segment;
        if !is_routable(to) {
            (
                Verdict::Dropped,
                format!("{to} is not a routable unicast address"),
            )
        } else if sender.is_neighbor(to) && *segment == Segment::Shared {
            (Verdict::Unknown, foreign_address_detail(to))
        } else if sender.is_neighbor(to) {
            (
                Verdict::Dropped,
                format!("no VM in {segment} has the address {to}"),
            )
        } else if self.topology.is_shared(to) {
            (
                Verdict::Dropped,
                format!("no route from {segment} to {}", Segment::Shared),
            )
        } else {
            let is_global = |address: Ipv6Addr| !Subnet6::of(address).is_unique_local();
            let keeps_source_address = to.is_ipv6() && sender.ipv6.is_some_and(is_global);
            let detail = if keeps_source_address {
                "leaves through the sender's node, without NAT"
            } else {
                "leaves through the sender's node, with NAT"
            };
            (Verdict::Allowed, detail.to_owned())
        }
    }

    /// Routes a packet to a NIC from an address that is not one of the project's NICs.
    fn inbound(&self, receiver: &Port) -> (Verdict, String) {
        let from = self.from.address;
        let segment = &receiver.segment;
        if !is_routable(from) {
            (
                Verdict::Dropped,
                format!("{from} is not a routable unicast address"),
            )
        } else if *segment != Segment::Shared {
            // Only a floating IP leads into a private network.
            let mut detail = format!("no route from {from} into {segment}");
            if let Some(floating_ip) = self.floating_ip_forwarding_to(receiver) {
                detail += &format!("; trace to its floating IP {} instead", floating_ip.address);
            }
            (Verdict::Dropped, detail)
        } else if receiver.is_gateway(from) {
            (Verdict::Allowed, "sent by the receiver's node".to_owned())
        } else if receiver.is_neighbor(from) {
            (Verdict::Unknown, foreign_address_detail(from))
        } else {
            (
                Verdict::Allowed,
                format!("enters {segment}, if {from} routes it to a node"),
            )
        }
    }

    fn floating_ip_forwarding_to(&self, nic: &Port) -> Option<&External> {
        let mut externals = self.topology.external.iter();
        externals.find(|external| external.forwards_to(nic).next().is_some())
    }

    /// Evaluates the security groups of `nic` for a connection with `peer`.
    fn security_group_step(&self, nic: &Port, direction: Direction, peer: ResolvedEndpoint<'_>) -> Step {
        let (stage, preposition) = match direction {
            Direction::Ingress => (Stage::Ingress, "from"),
            Direction::Egress => (Stage::Egress, "to"),
        };
        for group in &nic.groups {
            let mut rules = self.topology.groups.get(group).into_iter().flatten();
            let allows = |rule: &&SecurityRule| {
                rule.direction == direction
                    && self.matches_traffic(rule.traffic)
                    && self.matches_peer(&rule.peer, nic, peer)
            };
            if let Some(rule) = rules.find(allows) {
                let detail = format!(
                    "security group `{group}` of `{}` allows {} {preposition} {}",
                    nic.name, rule.traffic, rule.peer
                );
                return Step {
                    rule: Some((group.clone(), rule.clone())),
                    ..step(stage, Verdict::Allowed, detail)
                };
            }
        }
        let groups: Vec<&str> = nic.groups.iter().map(Name::as_str).collect();
        let detail = format!(
            "no rule in the security groups of `{}` ({}) allows {} {preposition} {}",
            nic.name,
            groups.join(", "),
            self.traffic,
            peer.address
        );
        step(stage, Verdict::Dropped, detail)
    }

    fn matches_traffic(&self, traffic: Traffic) -> bool {
        let protocol_matches = traffic
            .protocol()
            .is_none_or(|protocol| protocol == self.protocol);
        let port_matches = match traffic.ports() {
            Some((first, last)) => self
                .destination_port
                .is_some_and(|port| (first..=last).contains(&port)),
            None => true,
        };
        protocol_matches && port_matches
    }

    /// Returns whether `peer`, the other end of a connection with `nic`, is covered by `rule_peer`.
    fn matches_peer(&self, rule_peer: &Peer, nic: &Port, peer: ResolvedEndpoint<'_>) -> bool {
        let within = |network: IpAddr, length| {
            IpNet::new(network, length).is_ok_and(|network| network.contains(&peer.address))
        };
        match rule_peer {
            Peer::Anyone => true,
            Peer::Network(network, length) => within((*network).into(), *length),
            Peer::Network6(network, length) => within((*network).into(), *length),
            Peer::Group(group) => self.topology.is_member(group, peer.address),
            // "Outside" is anything but a VM. That includes the gateway, which is the node.
            Peer::Outside => {
                let may_be_vm = peer.nic.is_some() || nic.is_neighbor(peer.address);
                nic.is_gateway(peer.address) || !may_be_vm
            }
        }
    }
}

/// Describes an address in the shared network that no VM of this project has. The text is the same whether or
/// not another project uses the address, so that it leaks nothing.
fn foreign_address_detail(address: IpAddr) -> String {
    format!(
        "no VM of this project has {address}; if a VM of another project has it, that VM's security groups also apply"
    )
}

fn is_routable(address: IpAddr) -> bool {
    let is_link_only = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_only || address.is_loopback() || address.is_multicast() || address.is_unspecified())
}
