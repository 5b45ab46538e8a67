//! Computes each node's *plan*, the list of external (*edge*) addresses that it serves, and converts the
//! status that its agent reports. An external address is a floating IP or the address of a load balancer.
//!
//! One node *announces* an address on the LAN and receives its traffic. If the target VM runs elsewhere, the
//! traffic goes on to that VM's node, the *peer*. A *relay* is a port on a backend's node that passes a load
//! balancer's traffic to one port of the VM.

use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_client::agent::{
    EdgeAddress, EdgeAddressStatus, EdgeBackend, EdgeBalancer, EdgeCheck, EdgeForward, EdgeListener, EdgeNic,
    EdgePlan, EdgeRelay, EdgeStatus,
};
use plasmavmc_client::edge::{LoadBalancerHealthCheck, TransportProtocol};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::network::edge::{
    AddressStatus, Allocation, FloatingIp, Forward, LoadBalancer, Pool, Service, StatusRecord, Target,
};

use super::state::{EdgeState, VmSummary};

/// The agent protocol's value for a relay port that is not set.
const NO_RELAY_PORT: u32 = 0;
/// The agent protocol's value for a peer that is the node itself.
const THIS_NODE: String = String::new();

fn edge_nic(target: Target) -> EdgeNic {
    EdgeNic {
        vm_id: target.vm.to_string(),
        index: target.nic.into(),
    }
}

/// Returns `None` unless the health check has all its timings and thresholds.
fn edge_check(check: &LoadBalancerHealthCheck) -> Option<EdgeCheck> {
    Some(EdgeCheck {
        http_path: check.path.clone().unwrap_or_default(),
        interval_s: check.interval_s?,
        timeout_s: check.timeout_s?,
        healthy_threshold: check.healthy_threshold?,
        unhealthy_threshold: check.unhealthy_threshold?,
    })
}

impl EdgeState {
    /// Returns the external addresses and relays that `node` must serve. The target of a migration gets a
    /// VM's addresses before the guest arrives.
    pub(super) fn plan(&self, node: &Name) -> EdgePlan {
        let mut plan = EdgePlan::default();
        for (project, record) in &self.projects {
            let with_qualified_name = |name: &Name, entry| EdgeAddress {
                name: format!("{}/{name}", record.value.project),
                ..entry
            };
            for (name, ip) in &record.value.floating_ips {
                // A node's own address can be shared by several projects. It gets one entry for all, below.
                if ip.allocation.is_node_address {
                    continue;
                }
                let entry = self
                    .attached_ip_entry(node, *project, ip)
                    .or_else(|| self.forwarding_ip_entry(node, *project, ip));
                if let Some(entry) = entry {
                    plan.addresses.push(with_qualified_name(name, entry));
                }
            }
            for (name, balancer) in &record.value.load_balancers {
                if balancer.node.as_ref() == Some(node) {
                    let entry = self.balancer_entry(node, *project, balancer);
                    plan.addresses.push(with_qualified_name(name, entry));
                } else {
                    // Another node serves this address now, but it may move here.
                    plan.standby.push(self.base_entry(&balancer.allocation));
                }
                plan.relays.extend(self.relays(node, *project, balancer));
            }
        }
        for (pool_name, pool) in &self.pools.pools {
            if let Some(entry) = self.node_address_entry(node, pool_name, pool) {
                plan.node_addresses.push(entry);
            }
        }
        plan
    }

    /// Returns the entry for a pool that consists of one node's own address, on which projects forward ports.
    ///
    /// The node that owns the address gets the forwards of all projects. Every other node gets only the
    /// forwards to its own VMs. Returns `None` for any other kind of pool, or if `node` gets no forwards.
    fn node_address_entry(&self, node: &Name, pool_name: &Name, pool: &Pool) -> Option<EdgeAddress> {
        let owner = pool.node.as_ref()?;
        let is_owner = owner == node;
        let mut entry = EdgeAddress {
            announce_forwards: is_owner,
            ..EdgeAddress::default()
        };
        for (project, record) in &self.projects {
            for ip in record.value.floating_ips.values() {
                let is_in_pool = ip.allocation.pool == *pool_name && pool.contains(ip.allocation.address);
                if !is_in_pool {
                    continue;
                }
                // The pool has only one address, so each of its floating IPs sets the same value.
                entry.address = ip.allocation.address.to_string();
                for forward in ip.forwards.iter().filter(|forward| pool.allows_forward(forward)) {
                    if let Some(vm) = self.target_vm(*project, forward.target)
                        && (is_owner || vm.is_on_or_migrating_to(node))
                    {
                        entry.forwards.push(self.edge_forward(node, forward, vm));
                    }
                }
            }
        }
        if entry.forwards.is_empty() {
            None
        } else {
            Some(entry)
        }
    }

    fn edge_forward(&self, node: &Name, forward: &Forward, vm: &VmSummary) -> EdgeForward {
        EdgeForward {
            udp: forward.protocol == TransportProtocol::Udp,
            first_port: forward.port.into(),
            last_port: forward.last_port.into(),
            target_port: forward.target_port.into(),
            nic: Some(edge_nic(forward.target)),
            peer: self.peer_address(node, &vm.node).unwrap_or(THIS_NODE),
        }
    }

    /// Returns the address at which `node` reaches `other`, or `None` until `other` has reported its status.
    fn peer_address(&self, node: &Name, other: &Name) -> Option<String> {
        if node == other {
            return Some(THIS_NODE);
        }
        let status = self.statuses.get(other)?;
        match status.node_address {
            Some(address) => Some(address.to_string()),
            // A node that has no address of its own is taken to be on the same machine.
            None => Some(THIS_NODE),
        }
    }

    /// Returns an entry with only the address and its interface, for the caller to complete.
    fn base_entry(&self, allocation: &Allocation) -> EdgeAddress {
        let pool = self.pools.pools.get(&allocation.pool);
        EdgeAddress {
            address: allocation.address.to_string(),
            interface: pool.and_then(|pool| pool.interface.clone()).unwrap_or_default(),
            ..EdgeAddress::default()
        }
    }

    /// Returns the entry for a floating IP that is attached to a NIC, if `node` hosts that NIC's VM.
    fn attached_ip_entry(&self, node: &Name, project: ProjectId, ip: &FloatingIp) -> Option<EdgeAddress> {
        let target = ip.attached?;
        let vm = self.target_vm(project, target)?;
        if !vm.is_on_or_migrating_to(node) {
            return None;
        }
        Some(EdgeAddress {
            attached: Some(edge_nic(target)),
            ..self.base_entry(&ip.allocation)
        })
    }

    /// Returns the entry for a floating IP with port forwards. Every node that hosts a target gets all
    /// forwards. Among the live nodes with a running target, the first by name announces the address; nodes
    /// with a working link are preferred.
    fn forwarding_ip_entry(&self, node: &Name, project: ProjectId, ip: &FloatingIp) -> Option<EdgeAddress> {
        let mut forwards_with_vm = Vec::new();
        for forward in &ip.forwards {
            if let Some(vm) = self.target_vm(project, forward.target) {
                forwards_with_vm.push((forward, vm));
            }
        }
        let hosts_a_target = forwards_with_vm
            .iter()
            .any(|(_, vm)| vm.is_on_or_migrating_to(node));
        if !hosts_a_target {
            return None;
        }

        let serving_nodes = forwards_with_vm
            .iter()
            .filter(|(_, vm)| vm.running && self.live_nodes.contains(&vm.node))
            .map(|(_, vm)| &vm.node);
        let announcer = serving_nodes.min_by_key(|&node_name| {
            // `false` sorts before `true`, so nodes with a link come first.
            let lacks_link = self.lacks_link_for(node_name, ip.allocation.address);
            (lacks_link, node_name)
        });
        let forwards = forwards_with_vm
            .iter()
            .map(|(forward, vm)| self.edge_forward(node, forward, vm));
        Some(EdgeAddress {
            forwards: forwards.collect(),
            announce_forwards: announcer == Some(node),
            ..self.base_entry(&ip.allocation)
        })
    }

    /// Returns the entry for a load balancer that runs on `node`.
    fn balancer_entry(&self, node: &Name, project: ProjectId, balancer: &LoadBalancer) -> EdgeAddress {
        let settings = &balancer.settings;
        let mut vms: Vec<VmId> = balancer.relays.iter().map(|relay| relay.vm).collect();
        // Placement stores the relays of one VM next to each other.
        vms.dedup();
        let backends = vms
            .into_iter()
            .filter_map(|vm| self.edge_backend(node, project, balancer, vm));
        let listeners = settings.listeners.iter().map(|listener| EdgeListener {
            udp: listener.protocol == TransportProtocol::Udp,
            port: listener.port.into(),
        });
        EdgeAddress {
            balancer: Some(EdgeBalancer {
                listeners: listeners.collect(),
                backends: backends.collect(),
                check: edge_check(&settings.check),
                allowed_sources: settings.allowed_sources.clone(),
            }),
            ..self.base_entry(&balancer.allocation)
        }
    }

    /// Describes how the load balancer on `node` reaches `vm`. Returns `None` while the VM, its node's status
    /// or the relay for its health check is missing.
    fn edge_backend(
        &self,
        node: &Name,
        project: ProjectId,
        balancer: &LoadBalancer,
        vm: VmId,
    ) -> Option<EdgeBackend> {
        let settings = &balancer.settings;
        let relay_port = |service: Service| {
            balancer
                .relays
                .iter()
                .find(|relay| relay.vm == vm && relay.service == service)
                .map(|relay| u32::from(relay.port))
        };
        let backend_node = &self.vm(project, vm)?.node;
        let peer = self.peer_address(node, backend_node)?;
        let check_relay_port = match settings.check_service() {
            Some(service) => relay_port(service)?,
            // Health checks are off.
            None => NO_RELAY_PORT,
        };
        Some(EdgeBackend {
            vm_id: vm.to_string(),
            peer,
            // A new listener has no port until placement has allocated one. The other listeners keep using
            // the backend in the meantime.
            relay_ports: settings
                .listener_services()
                .map(|service| relay_port(service).unwrap_or(NO_RELAY_PORT))
                .collect(),
            check_relay_port,
        })
    }

    /// Returns the relays that `node` must open for the backends that it hosts.
    fn relays(&self, node: &Name, project: ProjectId, balancer: &LoadBalancer) -> Vec<EdgeRelay> {
        let balancer_peer = balancer
            .node
            .as_ref()
            .and_then(|owner| self.peer_address(node, owner));
        let is_local = |vm: VmId| {
            self.vm(project, vm)
                .is_some_and(|vm| vm.is_on_or_migrating_to(node))
        };
        let relays = balancer.relays.iter().filter(|relay| is_local(relay.vm));
        relays
            .map(|relay| {
                let (protocol, target_port) = relay.service;
                EdgeRelay {
                    balancer: balancer.allocation.address.to_string(),
                    peer: balancer_peer.clone().unwrap_or(THIS_NODE),
                    udp: protocol == TransportProtocol::Udp,
                    port: relay.port.into(),
                    vm_id: relay.vm.to_string(),
                    target_port: target_port.into(),
                }
            })
            .collect()
    }
}

/// Converts an agent's status report to its stored record. Returns `None` if the node serves no external
/// addresses.
pub fn status_record(status: &EdgeStatus) -> Option<StatusRecord> {
    if !status.active {
        return None;
    }
    Some(StatusRecord {
        version: VERSION,
        unreachable: status
            .unreachable
            .iter()
            .filter_map(|address| address.parse().ok())
            .collect(),
        node_address: status.node_address.parse().ok(),
        addresses: status.addresses.iter().filter_map(address_status).collect(),
    })
}

/// Converts the status of one address. Returns `None` if the address cannot be parsed.
fn address_status(status: &EdgeAddressStatus) -> Option<(std::net::IpAddr, AddressStatus)> {
    let address = status.address.parse().ok()?;
    let backends = status.backends.iter().filter_map(|backend| {
        let vm_id = backend.vm_id.parse().ok()?;
        let unhealthy_reason = if backend.healthy {
            None
        } else {
            Some(backend.reason.clone())
        };
        Some((vm_id, unhealthy_reason))
    });
    let has_problem = !status.problem.is_empty();
    let record = AddressStatus {
        announced: status.announced,
        problem: has_problem.then(|| status.problem.clone()),
        backends: backends.collect(),
    };
    Some((address, record))
}
