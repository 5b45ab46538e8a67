//! The edge: a node's external addresses, which are floating IPs, port forwards and load balancers.
//!
//! ```text
//! plan, active ports, health ──> Setup ──> nftables, hairpin routes, conntrack, ARP and NDP, health checks, status
//! ```
//!
//! The plan is the control plane's list of this node's external addresses. A port (a VM's NIC) is active
//! while its guest is on this node.
//!
//! A floating IP is served on the node where its port is active, so it moves together with its guest. While
//! the plan is empty, this module has no tables or devices on the host.

mod conntrack;
mod findings;
mod flows;
mod hairpin;
mod health;
mod listeners;
mod network;
mod plan;
mod responder;
mod rules;
mod setup;
mod store;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_service::tasks::{Kind, Tasks, chain};
use plasmavmc_client::agent::{EdgeAddressStatus, EdgeBackendStatus, EdgePlan, EdgeStatus};
use rtnetlink::Handle;
use tokio::sync::{Mutex, watch};

use super::error::NetError;
use super::guest::Guest;
use super::table;
use flows::Flows;
use hairpin::Hairpin;
use health::Checker;
use network::HostNetwork;
use plan::Plan;
use responder::Claims;
use setup::{ActivePort, Inputs, Setup};

/// Serves the node's external addresses. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct Edge {
    state: Arc<Mutex<State>>,
    /// The addresses for which the responder answers ARP and NDP.
    claims: watch::Sender<Claims>,
    status: watch::Sender<EdgeStatus>,
}

#[derive(Debug)]
struct State {
    netlink: Handle,
    tasks: Tasks,
    table: String,
    /// The veth pair through which the node and its guests reach the node's own external addresses.
    hairpin: Hairpin,
    /// The file that stores the plan and the ports for the next agent process.
    path: PathBuf,
    /// The address at which other nodes reach this node; `None` if the cluster has a single host.
    cluster_address: Option<IpAddr>,
    /// These must never be used as external addresses.
    control_plane_addresses: BTreeSet<IpAddr>,
    /// The plan as the control plane sent it; `plan` is its validated form.
    raw_plan: EdgePlan,
    plan: Plan,
    /// The active ports, by tap.
    ports: BTreeMap<String, ActivePort>,
    /// Runs the health checks of load balancers' backends.
    checker: Checker,
    /// The current contents of the file at `path`.
    stored: store::Contents,
    /// The nftables script that was applied last. `None` if the tables in the kernel are unknown.
    applied_script: Option<String>,
    /// What the last applied rules translate. The next setup compares its own flows with these, to find the
    /// tracked connections that it must delete. `None` after a restart: the first setup then deletes nothing,
    /// so the connections from the previous agent process are preserved.
    flows: Option<Flows>,
    /// Whether the host may have tables or devices for external addresses.
    in_use: bool,
    /// The host interface (uplink) of each address that the node serves or may have to take over.
    uplinks: BTreeMap<IpAddr, String>,
}

impl Edge {
    pub(super) fn new(node: &str, data_dir: &Path, netlink: Handle, tasks: &Tasks) -> Self {
        let state = State {
            netlink,
            tasks: tasks.clone(),
            table: rules::table_name(node),
            hairpin: Hairpin::of(node),
            path: data_dir.join(store::FILE),
            cluster_address: None,
            control_plane_addresses: BTreeSet::new(),
            raw_plan: EdgePlan::default(),
            plan: Plan::default(),
            ports: BTreeMap::new(),
            checker: Checker::default(),
            stored: store::Contents::default(),
            applied_script: None,
            flows: Some(Flows::default()),
            in_use: false,
            uplinks: BTreeMap::new(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            claims: watch::Sender::default(),
            status: watch::Sender::default(),
        }
    }

    /// Resumes from the state stored by a previous agent process, and starts the task that reacts to health
    /// changes and answers ARP and NDP. `hubs` are the control plane's endpoints, as `HOST:PORT`.
    pub(super) async fn start(&self, cluster_address: Option<IpAddr>, hubs: &[String]) {
        let mut state = self.state.lock().await;
        state.cluster_address = cluster_address;
        state.control_plane_addresses = hubs
            .iter()
            .filter_map(|hub| hub.parse::<SocketAddr>().ok())
            .map(|endpoint| endpoint.ip())
            .collect();
        match store::read(&state.path) {
            Ok(None) => {}
            Ok(Some(stored)) => state.resume(stored),
            Err(error) => {
                tracing::warn!(%error, "cannot read the stored external addresses; waiting for the control plane");
                state.in_use = true;
            }
        }
        self.reconcile(&mut state).await;

        let edge = self.clone();
        let health_changed = state.checker.changed();
        let tasks = state.tasks.clone();
        state
            .tasks
            .spawn("external addresses", Kind::Background, async move {
                let maintain = async {
                    loop {
                        health_changed.notified().await;
                        edge.check().await;
                    }
                };
                tokio::select! {
                    () = maintain => {}
                    () = responder::run(edge.claims.subscribe()) => {}
                    () = tasks.stopping() => {}
                }
                Ok(())
            });
    }

    /// Reconciles with the host's current interfaces, routes and listening ports.
    pub(super) async fn check(&self) {
        self.reconcile(&mut *self.state.lock().await).await;
    }

    /// Whether this module has tables on the host, or will take over those of a previous agent process.
    pub(super) async fn is_used(&self) -> bool {
        let state = self.state.lock().await;
        state.in_use || state.path.exists()
    }

    /// Rewrites the tables, and deletes the connections that were tracked while they were missing.
    pub(super) async fn restore_rules(&self) {
        let mut state = self.state.lock().await;
        state.applied_script = None;
        // With empty flows, every address counts as new, so all of its connections are examined.
        state.flows = Some(Flows::default());
        self.reconcile(&mut state).await;
    }

    /// Replaces the plan with the control plane's.
    pub(crate) async fn set_plan(&self, raw_plan: EdgePlan) {
        let mut state = self.state.lock().await;
        state.plan = Plan::parse(&raw_plan);
        state.raw_plan = raw_plan;
        self.reconcile(&mut state).await;
        self.claims
            .send_if_modified(|claims| replace_and_compare(&mut claims.is_current, true));
    }

    /// Records whether the node holds its liveness lease. Without it, the node stops announcing addresses.
    pub(crate) fn set_lease(&self, is_held: bool) {
        self.claims.send_modify(|claims| claims.has_lease = is_held);
    }

    pub(crate) fn status(&self) -> watch::Receiver<EdgeStatus> {
        self.status.subscribe()
    }

    /// Serves a port's external addresses. Call it before the guest runs here: otherwise the guest's packets
    /// would be masqueraded, and its peers would reset their connections.
    pub(super) async fn activate(&self, tap: &str, guest: &Guest) {
        let Ok(vm) = guest.vm_id.as_str().parse() else {
            return;
        };
        let port = ActivePort {
            vm,
            index: guest.options.index,
            address: guest.address,
            prefix: guest.prefix,
            ipv6: guest.ipv6,
            network: guest.network,
        };
        let mut state = self.state.lock().await;
        let previous = state.ports.insert(tap.to_owned(), port.clone());
        if previous != Some(port) {
            self.reconcile(&mut state).await;
        }
    }

    pub(super) async fn deactivate(&self, tap: &str) {
        let mut state = self.state.lock().await;
        if state.ports.remove(tap).is_some() {
            self.reconcile(&mut state).await;
        }
    }

    /// Returns what to publish when the plan could not be applied: every address has `error` as its problem.
    fn setup_after_failure(&self, state: &State, error: &str) -> Setup {
        let planned = &state.plan.addresses;
        let problems = planned
            .iter()
            .map(|entry| (entry.address, format!("the node cannot set it up: {error}")));
        // Keep announcing the current addresses, except those that are no longer in the plan.
        let mut announced = self.claims.borrow().addresses.clone();
        announced.retain(|address, _| planned.iter().any(|entry| entry.address == *address));
        let last_status = self.status.borrow();
        Setup {
            announced,
            problems: problems.collect(),
            uplinks: state.uplinks.clone(),
            unreachable: last_status
                .unreachable
                .iter()
                .filter_map(|address| address.parse().ok())
                .collect(),
            ..Setup::default()
        }
    }

    /// Applies the plan to the host, and publishes the resulting claims and status. A failure never stops a
    /// guest: it is reported in the status, and [`Self::check`] retries.
    async fn reconcile(&self, state: &mut State) {
        if state.plan.is_empty() && !state.in_use {
            return;
        }
        state.in_use = true;
        let setup = Box::pin(state.apply()).await.unwrap_or_else(|error| {
            let error = chain(&error);
            tracing::warn!(error, "cannot set up external addresses; retrying");
            self.setup_after_failure(state, &error)
        });
        let status = state.status(&setup);
        state.uplinks = setup.uplinks;
        self.claims
            .send_if_modified(|claims| replace_and_compare(&mut claims.addresses, setup.announced));
        self.status
            .send_if_modified(|current| replace_and_compare(current, status));
    }
}

/// Stores `new` in `slot`, and returns whether that changed the value.
fn replace_and_compare<T: PartialEq>(slot: &mut T, new: T) -> bool {
    let has_changed = *slot != new;
    *slot = new;
    has_changed
}

impl State {
    fn resume(&mut self, stored: store::Contents) {
        self.raw_plan = stored.plan.clone();
        self.ports = stored.ports.clone();
        // Forget the ports whose tap has disappeared while no agent was running.
        self.ports
            .retain(|tap, _| nix::net::if_::if_nametoindex(tap.as_str()).is_ok());
        self.plan = Plan::parse(&self.raw_plan);
        self.stored = stored;
        self.flows = None;
        self.in_use = true;
    }

    /// Computes the desired setup, and applies it to nftables, the routes, conntrack and the health checks.
    async fn apply(&mut self) -> Result<Setup, NetError> {
        let mut host = HostNetwork::read().await?;
        host.last_uplinks.clone_from(&self.uplinks);
        let has_node_addresses = self
            .plan
            .addresses
            .iter()
            .any(|entry| matches!(entry.role, plan::Role::OfNode { .. }));
        // A port forward on the node's own address must not shadow a program of the host.
        let listening_sockets = if has_node_addresses {
            listeners::read().map_err(NetError::io("list the host's listening ports"))?
        } else {
            Vec::new()
        };
        let inputs = Inputs {
            listening_sockets: &listening_sockets,
            ports: &self.ports,
            host: &host,
            cluster_address: self.cluster_address,
            control_plane_addresses: &self.control_plane_addresses,
            health: self.checker.health(),
        };
        let setup = Setup::of(&self.plan, &inputs);
        let script = rules::script(&self.table, &setup, &self.hairpin, self.cluster_address);

        // Persist before changing the host, so that the file exists whenever a crash could leave rules or
        // devices behind.
        if !self.plan.is_empty() {
            self.persist();
        }
        if self.applied_script.as_ref() != Some(&script) {
            // Tables that this process has not written may contain other chains, so remove them first.
            let removal = match self.applied_script {
                None => rules::removal_script(&self.table),
                Some(_) => String::new(),
            };
            table::apply(&(removal + &script)).await?;
            self.applied_script = Some(script);
        }
        self.hairpin.set(&self.netlink, &host, &setup.addresses).await?;

        self.delete_stale_connections(&setup).await?;
        self.checker.set(&setup.probes, &self.tasks);
        // An empty plan is stored only here, after the rules and devices of the previous plan are gone.
        self.persist();
        self.in_use = !self.plan.is_empty();
        Ok(setup)
    }

    /// Deletes the tracked connections that the old rules translated differently from `setup`.
    async fn delete_stale_connections(&mut self, setup: &Setup) -> Result<(), NetError> {
        let flows = Flows::of(setup);
        if let Some(old_flows) = &self.flows
            && let Some(is_stale) = old_flows.stale_after(&flows)
        {
            let deleted = tokio::task::spawn_blocking(move || conntrack::delete(is_stale)).await;
            deleted
                .unwrap_or_else(|error| Err(io::Error::other(error)))
                .map_err(NetError::io("delete tracked connections"))?;
        }
        self.flows = Some(flows);
        Ok(())
    }

    fn persist(&mut self) {
        if self.stored.plan == self.raw_plan && self.stored.ports == self.ports {
            return;
        }
        let contents = store::Contents {
            plan: self.raw_plan.clone(),
            ports: self.ports.clone(),
        };
        // Only log a failure: a full disk must not take addresses off the network.
        match store::write(&self.path, &contents) {
            Ok(()) => self.stored = contents,
            Err(error) => tracing::warn!(%error, "cannot store the external addresses"),
        }
    }

    fn status(&self, setup: &Setup) -> EdgeStatus {
        let address_status = |address: IpAddr| {
            let backends = setup
                .health
                .iter()
                .filter(|((balancer, _), _)| *balancer == address);
            let backends = backends.map(|((_, vm), health)| EdgeBackendStatus {
                vm_id: vm.to_string(),
                healthy: health.is_ok(),
                reason: health.clone().err().unwrap_or_default(),
            });
            EdgeAddressStatus {
                address: address.to_string(),
                announced: setup.announced.contains_key(&address) || setup.node_addresses.contains(&address),
                problem: setup.problems.get(&address).cloned().unwrap_or_default(),
                backends: backends.collect(),
            }
        };
        EdgeStatus {
            active: !self.plan.is_empty(),
            unreachable: setup.unreachable.iter().map(IpAddr::to_string).collect(),
            node_address: self
                .cluster_address
                .map(|cluster_address| cluster_address.to_string())
                .unwrap_or_default(),
            addresses: self
                .plan
                .addresses
                .iter()
                .map(|entry| address_status(entry.address))
                .collect(),
        }
    }
}

/// Removes the hairpin devices and tables that a stopped agent has left on the host.
pub(super) async fn restore_host(netlink: &Handle, node: &str) -> Result<(), NetError> {
    Hairpin::of(node).remove(netlink).await?;
    table::apply(&rules::removal_script(&rules::table_name(node))).await
}
