//! Parses and validates the node's plan of external addresses, which arrives over the network.
//!
//! A `peer` is the cluster address of another node; `None` means this node. A relay is a port on a backend's
//! node through which a load balancer reaches that backend.
//!
//! The `parse_*` functions that return an `Option` return `None` for invalid input.

use std::net::{AddrParseError, IpAddr, Ipv4Addr};
use std::time::Duration;

use hearth_types::VmId;
use ipnet::Ipv4Net;
use plasmavmc_client::agent::{
    EdgeAddress, EdgeBackend, EdgeBalancer, EdgeCheck, EdgeForward, EdgeNic, EdgePlan, EdgeRelay,
};
use plasmavmc_core::edge::{is_check_path, is_interface_name};

/// A range of TCP or UDP ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ports {
    pub(super) udp: bool,
    pub(super) first: u16,
    pub(super) last: u16,
}

/// A VM and the index of one of its NICs.
pub(super) type NicId = (VmId, u8);

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) addresses: Vec<Address>,
    pub(super) relays: Vec<Relay>,
    /// The addresses and interfaces of other nodes' load balancers, which this node may have to take over.
    pub(super) standby: Vec<(IpAddr, Option<String>)>,
}

#[derive(Debug)]
pub(super) struct Address {
    pub(super) address: IpAddr,
    /// Where to announce the address. `None` selects the interface that routes it.
    pub(super) interface: Option<String>,
    pub(super) role: Role,
}

#[derive(Debug)]
pub(super) enum Role {
    /// A floating IP that is attached to one NIC.
    Attached(NicId),
    /// An address whose ports are forwarded to NICs. Several nodes may have the forwards, and `announce` is
    /// set on one of them.
    Forwarded { forwards: Vec<Forward>, announce: bool },
    /// The address of a load balancer.
    Balanced(Balancer),
    /// Forwarded ports of a node's own address; `is_own` says whether that is this node. The address's other
    /// ports are not affected.
    OfNode { forwards: Vec<Forward>, is_own: bool },
}

#[derive(Debug)]
pub(super) struct Forward {
    pub(super) ports: Ports,
    pub(super) target_port: u16,
    pub(super) nic: NicId,
    pub(super) peer: Option<IpAddr>,
}

#[derive(Debug)]
pub(super) struct Balancer {
    pub(super) listeners: Vec<Ports>,
    pub(super) backends: Vec<Backend>,
    pub(super) check: Option<Check>,
    pub(super) allowed_sources: Vec<Ipv4Net>,
}

#[derive(Debug)]
pub(super) struct Backend {
    pub(super) vm: VmId,
    pub(super) peer: Option<IpAddr>,
    /// The relay port for each listener, or 0 if none is assigned yet.
    pub(super) relay_ports: Vec<u16>,
    pub(super) check_relay_port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Check {
    /// `None`: a TCP check.
    pub(super) http_path: Option<String>,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) healthy_threshold: u32,
    pub(super) unhealthy_threshold: u32,
}

#[derive(Debug)]
pub(super) struct Relay {
    pub(super) balancer: Ipv4Addr,
    pub(super) peer: Option<IpAddr>,
    pub(super) port: Ports,
    pub(super) vm: VmId,
    pub(super) target_port: u16,
}

fn parse_port(number: u32) -> Option<u16> {
    u16::try_from(number).ok().filter(|port| *port > 0)
}

fn parse_ports(udp: bool, first: u32, last: u32) -> Option<Ports> {
    let first = parse_port(first)?;
    let last = parse_port(last)?;
    (first <= last).then_some(Ports { udp, first, last })
}

/// Converts an optional protobuf field, which is empty when it is not set.
fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

fn parse_peer(text: &str) -> Result<Option<IpAddr>, AddrParseError> {
    non_empty(text).map(str::parse::<IpAddr>).transpose()
}

fn parse_nic(nic: &EdgeNic) -> Option<NicId> {
    Some((nic.vm_id.parse().ok()?, u8::try_from(nic.index).ok()?))
}

fn parse_forward(forward: &EdgeForward) -> Option<Forward> {
    Some(Forward {
        ports: parse_ports(forward.udp, forward.first_port, forward.last_port)?,
        target_port: parse_port(forward.target_port)?,
        nic: parse_nic(forward.nic.as_ref()?)?,
        peer: parse_peer(&forward.peer).ok()?,
    })
}

fn parse_check(check: &EdgeCheck) -> Option<Check> {
    let http_path = non_empty(&check.http_path);
    if http_path.is_some_and(|path| !is_check_path(path)) || check.interval_s == 0 || check.timeout_s == 0 {
        return None;
    }
    Some(Check {
        http_path: http_path.map(str::to_owned),
        interval: Duration::from_secs(check.interval_s.into()),
        timeout: Duration::from_secs(check.timeout_s.into()),
        healthy_threshold: check.healthy_threshold,
        unhealthy_threshold: check.unhealthy_threshold,
    })
}

fn parse_backend(backend: &EdgeBackend) -> Option<Backend> {
    let relay_ports = backend.relay_ports.iter().map(|port| u16::try_from(*port).ok());
    Some(Backend {
        vm: backend.vm_id.parse().ok()?,
        peer: parse_peer(&backend.peer).ok()?,
        relay_ports: relay_ports.collect::<Option<_>>()?,
        check_relay_port: u16::try_from(backend.check_relay_port).ok()?,
    })
}

fn parse_balancer(balancer: &EdgeBalancer) -> Option<Balancer> {
    let listeners = balancer
        .listeners
        .iter()
        .map(|listener| parse_ports(listener.udp, listener.port, listener.port));
    let backends = balancer.backends.iter().map(parse_backend);
    let sources = balancer.allowed_sources.iter().map(|text| text.parse().ok());
    Some(Balancer {
        listeners: listeners.collect::<Option<_>>()?,
        backends: backends.collect::<Option<_>>()?,
        check: match &balancer.check {
            Some(raw_check) => Some(parse_check(raw_check)?),
            None => None,
        },
        allowed_sources: sources.collect::<Option<_>>()?,
    })
}

fn parse_address(raw: &EdgeAddress) -> Option<Address> {
    let address: IpAddr = raw.address.parse().ok()?;
    let role = if let Some(nic) = &raw.attached {
        Role::Attached(parse_nic(nic)?)
    } else if address.is_ipv6() {
        // Load balancers and port forwards support only IPv4.
        return None;
    } else if let Some(balancer) = &raw.balancer {
        Role::Balanced(parse_balancer(balancer)?)
    } else {
        Role::Forwarded {
            forwards: raw.forwards.iter().map(parse_forward).collect::<Option<_>>()?,
            announce: raw.announce_forwards,
        }
    };
    let interface = non_empty(&raw.interface);
    if interface.is_some_and(|name| !is_interface_name(name)) {
        return None;
    }
    Some(Address {
        address,
        interface: interface.map(str::to_owned),
        role,
    })
}

fn parse_node_address(raw: &EdgeAddress) -> Option<Address> {
    let mut entry = parse_address(raw)?;
    let Role::Forwarded { forwards, announce } = entry.role else {
        return None;
    };
    entry.role = Role::OfNode {
        forwards,
        // The control plane sets the flag only for the node that has the address.
        is_own: announce,
    };
    Some(entry)
}

fn parse_relay(relay: &EdgeRelay) -> Option<Relay> {
    Some(Relay {
        balancer: relay.balancer.parse().ok()?,
        peer: parse_peer(&relay.peer).ok()?,
        port: parse_ports(relay.udp, relay.port, relay.port)?,
        vm: relay.vm_id.parse().ok()?,
        target_port: parse_port(relay.target_port)?,
    })
}

impl Plan {
    /// Parses a plan. Invalid entries are skipped, and the others still apply.
    pub(super) fn parse(raw: &EdgePlan) -> Self {
        let plan = Self {
            addresses: raw
                .addresses
                .iter()
                .filter_map(parse_address)
                .chain(raw.node_addresses.iter().filter_map(parse_node_address))
                .collect(),
            relays: raw.relays.iter().filter_map(parse_relay).collect(),
            standby: raw
                .standby
                .iter()
                .filter_map(parse_address)
                .map(|entry| (entry.address, entry.interface))
                .collect(),
        };
        let address_count = raw.addresses.len() + raw.node_addresses.len();
        if plan.addresses.len() != address_count || plan.relays.len() != raw.relays.len() {
            tracing::warn!("ignoring invalid external addresses; the server may be newer than this agent");
        }
        plan
    }

    pub(super) fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.relays.is_empty() && self.standby.is_empty()
    }
}
