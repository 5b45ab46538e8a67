//! Assigns a node to each load balancer and relay ports to each of its backends. Runs only on the elected
//! leader.
//!
//! A *relay* is a port on a backend's node that passes the load balancer's traffic to one *service* (a
//! protocol and port) of the VM. The `Edge` types hold the external addresses: floating IPs and load
//! balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use chainfire_client::Compare;
use hearth_types::{Name, ProjectId};
use plasmavmc_client::edge::FEATURE;
use plasmavmc_store::Store;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, Term};
use plasmavmc_store::network::edge::{EdgeRecord, LoadBalancer, Relay, project_write};

use super::cache::EdgeCache;
use super::state::EdgeState;
use crate::node_cache::{DrainState, NodeCache};

/// The range that relay ports are allocated from. It lies above Linux's ephemeral ports.
const RELAY_PORTS: RangeInclusive<u16> = 61_000..=65_535;
/// Maximum number of backends per load balancer.
const MAX_BACKENDS: usize = 100;
/// Interval between passes. It bounds how long it takes to notice a drained or upgraded node and to retry a
/// failed write.
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(2);

/// The live nodes that can run load balancers.
pub(super) type Candidates = BTreeMap<Name, DrainState>;

pub fn task(store: &Store, cache: &EdgeCache, nodes: &NodeCache, term: &Term) -> BackgroundTask {
    // `term` is this server's time as the leader. Its guard is a condition that holds during that time.
    let still_leader = term.guard.clone();
    let state = (store.clone(), cache.clone(), nodes.clone(), still_leader);
    BackgroundTask::new(
        "load balancer placement",
        state,
        |(store, cache, nodes, still_leader)| {
            Box::pin(place_load_balancers(store, cache, nodes, still_leader))
        },
    )
    .on_signal(cache.subscribe())
    .every(PLACEMENT_INTERVAL)
}

async fn place_load_balancers(
    store: &Store,
    cache: &EdgeCache,
    nodes: &NodeCache,
    still_leader: &Compare,
) -> PassResult {
    let capable_nodes = nodes.with_feature(FEATURE);
    let mut writes = Vec::new();
    {
        let state = cache.lock();
        let candidates: Candidates = capable_nodes
            .into_iter()
            .filter(|(node, _)| state.live_nodes.contains(node))
            .collect();
        for (project, after) in state.placement_changes(&candidates) {
            if let Some(before) = state.projects.get(&project) {
                writes.push(project_write(project, before, &after)?);
            }
        }
    }
    for mut write in writes {
        // This condition makes the write fail if this server has lost the election.
        write.guards.push(still_leader.clone());

        // If the record has changed in the meantime, the write does not apply. The cache then delivers the
        // new record and triggers another pass.
        store.write_edge(write).await?;
    }
    Ok(Next::Idle)
}

/// The nodes and ports allocated during one placement pass.
struct PlacementPass<'a> {
    candidates: &'a Candidates,
    /// Number of load balancers on each node.
    load: BTreeMap<Name, usize>,
    /// The ports that the stored relays had before this pass. New relays avoid them, so a port that this pass
    /// frees is not reused in the same pass.
    stored_ports: BTreeSet<u16>,
    /// The ports that this pass has given to relays, both kept and new.
    assigned_ports: BTreeSet<u16>,
}

/// What speaks against running a load balancer on a node. The fields are compared in order, so the most
/// serious comes first. The node with the smallest value is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    /// The node has no working network link for the load balancer's address.
    lacks_link: bool,
    is_draining: bool,
    /// This ranks above the load, because a move resets the load balancer's connections.
    needs_move: bool,
    load: usize,
}

impl EdgeState {
    /// Returns the updated records of the projects in which a load balancer's node or relays have to change.
    pub(super) fn placement_changes(&self, candidates: &Candidates) -> Vec<(ProjectId, EdgeRecord)> {
        let mut pass = PlacementPass {
            candidates,
            load: BTreeMap::new(),
            stored_ports: BTreeSet::new(),
            assigned_ports: BTreeSet::new(),
        };

        // Record the ports and nodes that are in use.
        for balancer in self
            .projects
            .values()
            .flat_map(|record| record.value.load_balancers.values())
        {
            pass.stored_ports
                .extend(balancer.relays.iter().map(|relay| relay.port));
            if let Some(node) = &balancer.node {
                *pass.load.entry(node.clone()).or_default() += 1;
            }
        }

        // Place each load balancer anew, and collect the records that differ from the stored ones.
        let mut changed = Vec::new();
        for (project, record) in &self.projects {
            if record.value.load_balancers.is_empty() {
                continue;
            }
            let mut after = record.value.clone();
            for balancer in after.load_balancers.values_mut() {
                let address = balancer.allocation.address;
                let lacks_link = |node: &Name| self.lacks_link_for(node, address);
                balancer.node = pass.choose_node(balancer.node.as_ref(), lacks_link);
                balancer.relays = self.desired_relays(*project, balancer, &mut pass);
            }
            if after != record.value {
                changed.push((*project, after));
            }
        }
        changed
    }

    /// Returns one relay for each backend and service. An existing relay keeps its port if the port is still
    /// usable. A relay for which no port is left is omitted.
    fn desired_relays(
        &self,
        project: ProjectId,
        balancer: &LoadBalancer,
        pass: &mut PlacementPass<'_>,
    ) -> Vec<Relay> {
        let settings = &balancer.settings;
        let services: BTreeSet<_> = settings
            .listener_services()
            .chain(settings.check_service())
            .collect();
        let project_vms = self.vms.get(&project).into_iter().flatten();
        let backends = project_vms.filter(|(_, vm)| {
            // A backend receives traffic on its first NIC. `nics` lists only the NICs that the node routes.
            let is_first_nic_routed = vm.nics.contains_key(&0);
            vm.running && is_first_nic_routed && vm.labels.matches(&settings.selector)
        });

        // A backend on the load balancer's own node is relayed through the load balancer's address, so a
        // relay port must not collide with a listener port.
        let is_listener = |port: u16| settings.listeners.iter().any(|listener| listener.port == port);
        let mut relays = Vec::new();
        for (&vm, _) in backends.take(MAX_BACKENDS) {
            for &service in &services {
                let is_usable = |port: &u16| !pass.assigned_ports.contains(port) && !is_listener(*port);
                let existing = balancer
                    .relays
                    .iter()
                    .find(|relay| relay.vm == vm && relay.service == service);
                let port = match existing {
                    Some(relay) if is_usable(&relay.port) => Some(relay.port),
                    _ => RELAY_PORTS
                        .filter(|port| !pass.stored_ports.contains(port))
                        .find(is_usable),
                };
                if let Some(port) = port {
                    pass.assigned_ports.insert(port);
                    relays.push(Relay { vm, service, port });
                }
            }
        }
        relays
    }
}

impl PlacementPass<'_> {
    /// Chooses the candidate with the least [`Drawbacks`] for a load balancer, and counts a move in that
    /// node's load.
    fn choose_node(&mut self, current: Option<&Name>, lacks_link: impl Fn(&Name) -> bool) -> Option<Name> {
        let best = self
            .candidates
            .iter()
            .min_by_key(|&(node, &drain_state)| Drawbacks {
                lacks_link: lacks_link(node),
                is_draining: drain_state == DrainState::Draining,
                needs_move: Some(node) != current,
                load: self.load.get(node).copied().unwrap_or(0),
            });
        let Some((node, _)) = best else {
            // Without any candidate, the load balancer stays where it is.
            return current.cloned();
        };
        let node = node.clone();
        if Some(&node) != current {
            *self.load.entry(node.clone()).or_default() += 1;
        }
        Some(node)
    }
}
