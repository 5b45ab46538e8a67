//! Computes the desired kernel state from the plan, the node's active ports and the backends' health.
//!
//! The plan lists the node's external addresses: floating IPs, port forwards and load balancers. A relay is a
//! port on a backend's node through which a load balancer reaches that backend. A peer is another node's
//! cluster address. The hairpin is the veth pair through which a node reaches its own external addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hearth_types::VmId;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::health::{BackendId, Health, Probe};
use super::listeners::ListeningSocket;
use super::network::{HostNetwork, Uplink};
use super::plan::{Address, Balancer, Forward, NicId, Plan, Ports, Relay, Role};

const IPV6_CLUSTER_ERROR: &str = "the nodes' cluster addresses must be IPv4";

/// A NIC whose guest is on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ActivePort {
    pub(super) vm: VmId,
    pub(super) index: u8,
    pub(super) address: Ipv4Addr,
    pub(super) prefix: u8,
    pub(super) ipv6: Option<Ipv6Addr>,
    pub(super) network: u16,
}

/// A NIC's address in one family.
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
        allowed_sources: Vec<Ipv4Net>,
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
    /// The relays of this node's load balancers. They accept every connection from this node, so the node
    /// must keep its own guests from reaching them.
    pub(super) relays: BTreeSet<SocketAddr>,
    /// The addresses for which the node answers ARP or neighbor discovery.
    pub(super) announced: BTreeMap<IpAddr, Uplink>,
    pub(super) probes: BTreeMap<BackendId, Probe>,
    pub(super) health: Health,
    /// Why an address does not work, or works only in part.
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
    /// The sockets of the host's own programs.
    pub(super) listening_sockets: &'a [ListeningSocket],
    /// This node's cluster address, if the cluster has several hosts.
    pub(super) cluster_address: Option<IpAddr>,
    pub(super) control_plane_addresses: &'a BTreeSet<IpAddr>,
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

    /// Returns the address from which this node talks to `peer`: its cluster address, if both are IPv4.
    fn source_for(&self, peer: IpAddr) -> Option<IpAddr> {
        let address = self.cluster_address?;
        (address.is_ipv4() && peer.is_ipv4()).then_some(address)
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

    /// Adds the port forwards of a node's own address. `is_planned_here` says that the plan assigns the
    /// address to this node.
    fn add_node_forwards(
        &mut self,
        address: IpAddr,
        forwards: &[Forward],
        is_planned_here: bool,
        inputs: &Inputs<'_>,
    ) {
        let host_has_address = inputs.host.has_address(address);
        if is_planned_here && !host_has_address {
            self.problems.insert(
                address,
                "no interface of the pool's node has this address".to_owned(),
            );
            return;
        }
        if host_has_address {
            self.node_addresses.insert(address);
        }
        for forward in forwards {
            let mut sockets = inputs.listening_sockets.iter();
            if host_has_address
                && let Some(conflict) = sockets.find(|socket| socket.receives(address, forward.ports))
            {
                let port = conflict.socket.port();
                self.problems.insert(
                    address,
                    format!("port {port} is not forwarded, because a program of the node listens on it"),
                );
                continue;
            }
            // The node with the address needs every forward. Other nodes need only those to their own guests.
            let is_guest_here = inputs.destination(forward.nic, address).is_some();
            if is_planned_here || is_guest_here {
                self.add_forward(address, forward, inputs);
            }
        }
    }

    fn add(&mut self, entry: &Address, inputs: &Inputs<'_>) {
        let address = entry.address;
        // Only the ports of a node's own address may be forwarded. Taking it whole would cut the node off.
        let is_taken = inputs.host.depends_on(address) || inputs.control_plane_addresses.contains(&address);
        if is_taken && !matches!(entry.role, Role::OfNode { .. }) {
            let problem = "it is the address of a node or of its router; remove it from the pool";
            self.problems.insert(address, problem.to_owned());
            return;
        }

        let should_announce = match &entry.role {
            Role::OfNode { forwards, is_own } => {
                self.add_node_forwards(address, forwards, *is_own, inputs);
                return;
            }
            Role::Attached(nic) => {
                // A floating IP is served only on the node that runs its guest.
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
        if should_announce {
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

    /// Forwards ports to the guest if it runs on this node, and otherwise hands them off to its node.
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
        // The relay address and relay ports of each healthy backend.
        let mut healthy = Vec::new();
        for backend in &balancer.backends {
            let id = (address, backend.vm);
            // A relay listens on its node's cluster address or, on this node, on the load balancer's address.
            let relay_address = backend.peer.unwrap_or(address);
            let source = backend.peer.and_then(|peer| inputs.source_for(peer));
            let is_unreachable = backend.peer.is_some() && source.is_none();
            if is_unreachable {
                self.health.insert(id, Err(IPV6_CLUSTER_ERROR.to_owned()));
                continue;
            }
            // Port 0 means that no relay port is assigned yet.
            let ports = backend.relay_ports.iter().chain([&backend.check_relay_port]);
            self.relays.extend(
                ports
                    .filter(|port| **port > 0)
                    .map(|port| SocketAddr::new(relay_address, *port)),
            );
            // The health is `None` until the first check has a result. Without a check, every backend counts
            // as healthy.
            let health = match balancer.check.clone() {
                Some(check) => {
                    let relay = SocketAddr::new(relay_address, backend.check_relay_port);
                    self.probes.insert(id, Probe { source, relay, check });
                    inputs.health.get(&id).cloned()
                }
                None => Some(Ok(())),
            };
            if health == Some(Ok(())) {
                healthy.push((relay_address, &backend.relay_ports));
            }
            if let Some(health) = health {
                self.health.insert(id, health);
            }
        }

        // A backend has one relay port for each of the load balancer's listeners, in the same order.
        for (index, ports) in balancer.listeners.iter().enumerate() {
            let mut endpoints = Vec::new();
            for (relay_address, relay_ports) in &healthy {
                if let Some(&port) = relay_ports.get(index)
                    && port > 0
                {
                    endpoints.push(SocketAddr::new(*relay_address, port));
                }
            }
            self.translations.insert(Translation::Listener {
                address,
                ports: *ports,
                endpoints,
                allowed_sources: balancer.allowed_sources.clone(),
            });
        }
    }

    fn add_relay(&mut self, relay: &Relay, inputs: &Inputs<'_>) {
        // A relay for another node's load balancer listens on this node's cluster address.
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
