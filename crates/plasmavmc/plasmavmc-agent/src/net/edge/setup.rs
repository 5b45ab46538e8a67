//! Computes the desired kernel state from the plan, the node's active ports and the backends' health.
//!
//! The plan lists the node's external addresses: floating IPs, port forwards and load balancers. A relay is a
//! port on a backend's node through which a load balancer reaches that backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hearth_types::VmId;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::health::{BackendId, Health, Probe};
use super::listeners::Listener;
use super::network::{HostNetwork, Uplink};
use super::plan::{Address, Balancer, Forward, NicId, Plan, Ports, Relay, Role};

const IPV6_CLUSTER_ERROR: &str = "the nodes' cluster addresses must be IPv4";

/// A port whose guest is on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ActivePort {
    pub(super) vm: VmId,
    pub(super) index: u8,
    pub(super) address: Ipv4Addr,
    pub(super) prefix: u8,
    pub(super) ipv6: Option<Ipv6Addr>,
    pub(super) network: u16,
}

/// A port's address in one family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Destination {
    pub(super) tap: String,
    /// The address, with the prefix length of its subnet.
    pub(super) address: IpNet,
    pub(super) network: u16,
}

/// How packets for an external address are translated. Rules are written in the order of the variants, so a
/// floating IP takes precedence over a port forward.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Translation {
    /// One-to-one NAT of the whole address, in both directions.
    OneToOne { address: IpAddr, to: Destination },
    /// Forwards ports to a guest on this node.
    Forward {
        address: IpAddr,
        ports: Ports,
        to: Destination,
        target_port: u16,
    },
    /// Passes packets unchanged to the node that runs the guest. That node replies to the client directly.
    Handoff {
        address: IpAddr,
        ports: Ports,
        peer: IpAddr,
    },
    /// Distributes a load balancer's port among the relays of its healthy backends.
    Listener {
        address: IpAddr,
        ports: Ports,
        endpoints: Vec<SocketAddr>,
        sources: Vec<Ipv4Net>,
    },
    /// Forwards a relay port of `address` to a backend on this node. It accepts traffic from `peer`, or from
    /// the hairpin if `peer` is `None`.
    Relay {
        address: IpAddr,
        peer: Option<IpAddr>,
        ports: Ports,
        to: Destination,
        target_port: u16,
    },
}

/// The desired state of the node's external addresses.
#[derive(Debug, Default)]
pub(super) struct Setup {
    /// The addresses that this node translates.
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) translations: BTreeSet<Translation>,
    /// The relays that accept this node's connections, and that must therefore be blocked for its guests.
    pub(super) relays: BTreeSet<SocketAddr>,
    pub(super) announced: BTreeMap<IpAddr, Uplink>,
    pub(super) probes: BTreeMap<BackendId, Probe>,
    pub(super) health: Health,
    pub(super) problems: BTreeMap<IpAddr, String>,
    /// The node's own addresses that have port forwards.
    pub(super) node_addresses: BTreeSet<IpAddr>,
    /// The addresses that the node would be unable to announce.
    pub(super) unreachable: BTreeSet<IpAddr>,
    /// The interface that the node uses, or would use, for each address.
    pub(super) uplinks: BTreeMap<IpAddr, String>,
}

/// What a [`Setup`] depends on besides the plan.
pub(super) struct Inputs<'a> {
    /// The active ports, by tap.
    pub(super) ports: &'a BTreeMap<String, ActivePort>,
    pub(super) host: &'a HostNetwork,
    pub(super) listeners: &'a [Listener],
    /// This node's cluster address, if the cluster has several hosts.
    pub(super) cluster_address: Option<IpAddr>,
    /// The control plane's addresses.
    pub(super) hubs: &'a BTreeSet<IpAddr>,
    pub(super) health: Health,
}

impl Inputs<'_> {
    /// Returns a NIC's address in the same family as `same_family_as`, if the NIC is active on this node.
    fn destination(&self, nic: NicId, same_family_as: IpAddr) -> Option<Destination> {
        let (tap, port) = self.ports.iter().find(|(_, port)| (port.vm, port.index) == nic)?;
        let address = match same_family_as {
            IpAddr::V4(_) => IpNet::new(port.address.into(), port.prefix),
            IpAddr::V6(_) => IpNet::new(port.ipv6?.into(), 64),
        };
        Some(Destination {
            tap: tap.clone(),
            address: address.ok()?,
            network: port.network,
        })
    }

    /// Returns this node's cluster address, if both it and `peer` are IPv4.
    fn source_for(&self, peer: IpAddr) -> Option<IpAddr> {
        self.cluster_address
            .filter(|address| address.is_ipv4() && peer.is_ipv4())
    }
}

impl Setup {
    pub(super) fn of(plan: &Plan, inputs: &Inputs<'_>) -> Self {
        let mut setup = Self::default();
        for address in &plan.addresses {
            setup.add(address, inputs);
        }
        for (address, interface) in &plan.standby {
            setup.check_uplink(*address, interface.as_deref(), inputs.host);
        }
        for relay in &plan.relays {
            setup.add_relay(relay, inputs);
        }
        setup
    }

    /// Records the address's interface, and whether the node could announce the address there.
    fn check_uplink(&mut self, address: IpAddr, interface: Option<&str>, host: &HostNetwork) {
        if let Some(name) = interface.or_else(|| host.interface_for(address)) {
            self.uplinks.insert(address, name.to_owned());
        }
        if host.uplink(address, interface).is_err() {
            self.unreachable.insert(address);
        }
    }

    /// Adds the port forwards of a node's own address. `is_own` says that the plan assigns it to this node.
    fn add_node_forwards(
        &mut self,
        address: IpAddr,
        forwards: &[Forward],
        is_own: bool,
        inputs: &Inputs<'_>,
    ) {
        let is_local = inputs.host.has_address(address);
        if is_own && !is_local {
            self.problems.insert(
                address,
                "no interface of the pool's node has this address".to_owned(),
            );
            return;
        }
        if is_local {
            self.node_addresses.insert(address);
        }
        for forward in forwards {
            let mut listeners = inputs.listeners.iter();
            if is_local
                && let Some(conflict) = listeners.find(|listener| listener.receives(address, forward.ports))
            {
                let port = conflict.socket.port();
                self.problems.insert(
                    address,
                    format!("port {port} is not forwarded, because a program of the node listens on it"),
                );
            } else if is_own || inputs.destination(forward.nic, address).is_some() {
                self.add_forward(address, forward, inputs);
            }
        }
    }

    fn add(&mut self, entry: &Address, inputs: &Inputs<'_>) {
        let address = entry.address;
        let is_taken = inputs.host.depends_on(address) || inputs.hubs.contains(&address);
        if is_taken && !matches!(entry.role, Role::OfNode { .. }) {
            let problem = "it is the address of a node or of its router; remove it from the pool";
            self.problems.insert(address, problem.to_owned());
            return;
        }
        let announce = match &entry.role {
            Role::OfNode { forwards, is_own } => {
                return self.add_node_forwards(address, forwards, *is_own, inputs);
            }
            Role::Attached(nic) => {
                let Some(to) = inputs.destination(*nic, address) else {
                    return;
                };
                self.translations.insert(Translation::OneToOne { address, to });
                true
            }
            Role::Forwarded { forwards, announce } => {
                for forward in forwards {
                    self.add_forward(address, forward, inputs);
                }
                *announce
            }
            Role::Balanced(balancer) => {
                self.add_balancer(address, balancer, inputs);
                true
            }
        };
        self.addresses.insert(address);
        self.check_uplink(address, entry.interface.as_deref(), inputs.host);
        if announce {
            match inputs.host.uplink(address, entry.interface.as_deref()) {
                Ok(uplink) => {
                    self.announced.insert(address, uplink);
                }
                Err(reason) => {
                    self.problems
                        .insert(address, format!("it is not announced: {reason}"));
                }
            }
        }
    }

    fn add_forward(&mut self, address: IpAddr, forward: &Forward, inputs: &Inputs<'_>) {
        let ports = forward.ports;
        let target_port = forward.target_port;
        if let Some(to) = inputs.destination(forward.nic, address) {
            self.translations.insert(Translation::Forward {
                address,
                ports,
                to,
                target_port,
            });
        } else if let Some(peer) = forward.peer {
            if inputs.source_for(peer).is_some() && inputs.host.is_neighbor(peer) {
                self.translations
                    .insert(Translation::Handoff { address, ports, peer });
            } else {
                let problem = "its VMs are on nodes whose cluster addresses are not on one IPv4 link";
                self.problems.insert(address, problem.to_owned());
            }
        }
    }

    fn add_balancer(&mut self, address: IpAddr, balancer: &Balancer, inputs: &Inputs<'_>) {
        let mut healthy = Vec::new();
        for backend in &balancer.backends {
            let id = (address, backend.vm);
            // A relay listens on its node's cluster address or, on this node, on the load balancer's address.
            let host = backend.peer.unwrap_or(address);
            let source = backend.peer.and_then(|peer| inputs.source_for(peer));
            if backend.peer.is_some() && source.is_none() {
                self.health.insert(id, Err(IPV6_CLUSTER_ERROR.to_owned()));
                continue;
            }
            // Port 0 means that no relay port is assigned yet.
            let ports = backend.relay_ports.iter().chain([&backend.check_relay_port]);
            self.relays.extend(
                ports
                    .filter(|port| **port > 0)
                    .map(|port| SocketAddr::new(host, *port)),
            );
            // `None` until the first check has a result. Without a check, every backend counts as healthy.
            let health = match balancer.check.clone() {
                Some(check) => {
                    let relay = SocketAddr::new(host, backend.check_relay_port);
                    self.probes.insert(id, Probe { source, relay, check });
                    inputs.health.get(&id).cloned()
                }
                None => Some(Ok(())),
            };
            if health == Some(Ok(())) {
                healthy.push((host, &backend.relay_ports));
            }
            if let Some(health) = health {
                self.health.insert(id, health);
            }
        }
        for (index, ports) in balancer.listeners.iter().enumerate() {
            let endpoints = healthy.iter().filter_map(|(host, relay_ports)| {
                let port = relay_ports.get(index).filter(|port| **port > 0)?;
                Some(SocketAddr::new(*host, *port))
            });
            self.translations.insert(Translation::Listener {
                address,
                ports: *ports,
                endpoints: endpoints.collect(),
                sources: balancer.allowed_sources.clone(),
            });
        }
    }

    fn add_relay(&mut self, relay: &Relay, inputs: &Inputs<'_>) {
        let address = match relay.peer {
            Some(peer) => inputs.source_for(peer),
            None => Some(relay.balancer.into()),
        };
        let Some(address) = address else { return };
        let primary_nic = (relay.vm, 0);
        if let Some(to) = inputs.destination(primary_nic, address) {
            self.translations.insert(Translation::Relay {
                address,
                peer: relay.peer,
                ports: relay.port,
                to,
                target_port: relay.target_port,
            });
        }
    }
}
