//! The session with the control plane: a bidirectional gRPC stream. The agent connects to the hub (the
//! endpoint for agents) of any control-plane replica, and reconnects with backoff.
//!
//! The hub sends *assignments*, each the desired state of one VM. The agent sends back *observations*, each
//! the actual state of one VM. A session starts with the *inventory*, which holds the observations of all
//! VMs.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use feature_tables::FeatureLevel;
use feature_tables::tables::plasmavmc::LAYER_TUNING;
use futures::StreamExt;
use hearth_service::tasks::{Kind, chain};
use hearth_service::tls::Identity;
use hearth_types::Backoff;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{
    AgentMessage, Assignment, Hello, HubMessage, Inventory, VolumeWorkResult, agent_message, hub_message,
};
use plasmavmc_client::container;
use plasmavmc_hypervisor::{MachineId, host_boot_id};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::Status;

use self::requests::{RequestContext, run_action, serve_console, serve_transfer};
use crate::hub_client::{CurrentHub, HUB_TIMEOUT, HubAddressError, dial};
use crate::net::Edge;
use crate::node::Node;
use crate::supervisor;
use crate::volume_reconciler::VolumeReconciler;

/// The version of the agent protocol that this agent implements.
const PROTOCOL_VERSION: u32 = 1;
/// Features that this agent supports only on a routed network.
const ROUTED_FEATURES: [&str; 3] = [plasmavmc_client::nics::FEATURE, "security_groups", "networks"];
/// Features that this agent supports on every host. None may be removed, because servers of the older release
/// `42771329` check each of them, and VM records refer to some.
const FEATURES: &[&str] = &[
    plasmavmc_client::devices::FEATURE,
    plasmavmc_client::hardware::EXTENDED_FEATURE,
    plasmavmc_client::guest::FEATURE,
    plasmavmc_client::current_usage::FEATURE,
    plasmavmc_client::trash::FEATURE,
    plasmavmc_client::storage::FEATURE,
    plasmavmc_client::storage::PROTECTION_FEATURE,
    plasmavmc_client::startup::FEATURE,
    plasmavmc_client::update::REBUILD_FEATURE,
    container::KERNEL_FEATURE,
    "pause",
    "resets",
    "volumes",
    "boot_volumes",
    "volume_copies",
    "migration",
    "disk_mirror",
    "tunnels",
    "disk_transfer",
    "rescue",
    "snapshots",
    "empty_disk",
    "virtual_hardware",
    "restart_policy",
    "vm_update",
    "guest_identity",
    "offline_migration",
    "padded_memory",
];
/// How often the node's status is sent.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// Capacity of the outgoing queue. If it stays full because the hub does not read, the session ends.
const MAX_QUEUED_MESSAGES: usize = 64;
/// How long the inventory waits for every VM's first observation.
const FIRST_OBSERVATION_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A session that lasts this long resets the reconnection back-off.
const STABLE_SESSION_DURATION: Duration = Duration::from_secs(30);
/// Maximum number of concurrent actions, consoles and disk transfers.
const MAX_REQUEST_TASKS: usize = 64;

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Address(#[from] HubAddressError),
    #[error("the control plane did not respond in time")]
    Timeout,
    #[error("the control plane closed the stream")]
    Ended,
    #[error("the control plane speaks protocol {0}, this agent {PROTOCOL_VERSION}")]
    Protocol(u32),
    #[error(transparent)]
    Status(#[from] Status),
}

/// Keeps a stream open until the agent stops. `incarnation` identifies this run of the agent process.
pub(crate) async fn keep_connected(
    node: Arc<Node>,
    identity: Option<Identity>,
    current_hub: CurrentHub,
    incarnation: String,
) {
    let tasks = node.tasks.clone();
    let volumes = Arc::new(VolumeReconciler::new(node.clone()));
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    // Each attempt uses the next hub in the list.
    for hub in node.config.hubs.iter().cycle() {
        let started = Instant::now();
        let session = Session {
            node: &node,
            volumes: &volumes,
            current_hub: &current_hub,
            incarnation: &incarnation,
            hub,
        };
        let result = tokio::select! {
            result = session.run(identity.as_ref()) => result,
            () = tasks.stopping() => return,
        };

        current_hub.set(None);
        node.session
            .has_synced
            .store(false, std::sync::atomic::Ordering::Relaxed);
        let duration = started.elapsed();
        let reason = match result {
            Ok(()) => String::new(),
            Err(error) => chain(&error),
        };
        tracing::warn!(
            hub,
            reason,
            lasted_s = duration.as_secs(),
            "not connected to the control plane; reconnecting"
        );
        if duration > STABLE_SESSION_DURATION {
            backoff.reset();
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            () = tasks.stopping() => return,
        }
    }
}

/// Identifies one observation of a VM, so that a session sends it only once.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ObservationVersion {
    /// The epoch of the assignment that was observed. It rises when the VM changes node.
    epoch: u64,
    /// The sequence number of the observation.
    seq: u64,
}

/// One connection to a hub.
struct Session<'a> {
    node: &'a Arc<Node>,
    volumes: &'a Arc<VolumeReconciler>,
    current_hub: &'a CurrentHub,
    /// Identifies this run of the agent process.
    incarnation: &'a str,
    hub: &'a str,
}

fn message(kind: agent_message::Kind) -> AgentMessage {
    AgentMessage { kind: Some(kind) }
}

impl Session<'_> {
    /// Runs the session until it fails or the hub closes the stream.
    async fn run(&self, identity: Option<&Identity>) -> Result<(), SessionError> {
        let channel = dial(self.hub, identity)?;
        // A control plane that was restored from a backup must learn which VMs and volumes exist here before
        // it sends assignments.
        crate::holdings::report(self.node, channel.clone()).await?;
        let mut client = AgentHubClient::new(channel.clone());
        let (outbound, queue) = mpsc::channel(MAX_QUEUED_MESSAGES);

        // Subscribe before the inventory is built, so that no later change is missed.
        let mut observation_changes = self.node.observations.subscribe();
        observation_changes.mark_unchanged();
        let mut host_network = self.node.network.host_status();
        host_network.mark_unchanged();
        let mut storage = self.node.storage.subscribe();
        let mut integrity = self.node.integrity.subscribe();
        let mut volume_results = self.volumes.subscribe();
        // The edge is the part of a node that serves public addresses. On a node without one, `edge_status`
        // is `None`, which gives an empty stream.
        let edge_status = self.node.network.edge().map(Edge::status);
        let mut edge_reports = futures::stream::iter(edge_status).flat_map(WatchStream::new);

        // These maps hold what this session has sent, so that only changes are sent.
        let mut sent_observations = BTreeMap::new();
        let mut sent_storage_reports = BTreeMap::new();
        let mut sent_volume_results = BTreeMap::new();
        let mut sent_integrity = None;

        // Queue the first messages, and then open the stream that delivers them.
        self.send_hello_and_inventory(&outbound, &mut sent_observations)
            .await?;
        let Ok(response) = timeout(HUB_TIMEOUT, client.session(ReceiverStream::new(queue))).await else {
            return Err(SessionError::Timeout);
        };
        let mut inbound = response?.into_inner();
        let slots = Arc::new(Semaphore::new(MAX_REQUEST_TASKS));
        let context = RequestContext {
            node: self.node.clone(),
            hub: self.hub.to_owned(),
            identity: identity.cloned(),
            outbound: outbound.clone(),
            slots,
        };
        self.current_hub.set(Some(channel));
        self.node.trash.request_sync();
        tracing::info!(hub = self.hub, "connected to the control plane");

        // Handle the hub's messages and forward this node's changes until the stream ends.
        let mut status_ticks = tokio::time::interval_at(Instant::now() + STATUS_INTERVAL, STATUS_INTERVAL);
        loop {
            tokio::select! {
                received = inbound.message() => match received? {
                    Some(HubMessage { kind: Some(kind) }) => self.handle(kind, &context).await?,
                    Some(HubMessage { kind: None }) => {
                        tracing::debug!("a message of a kind that is not known here");
                    }
                    None => return Err(SessionError::Ended),
                },
                _ = observation_changes.changed() => {
                    self.send_observations(&outbound, &mut sent_observations).await?;
                }
                Some(report) = edge_reports.next() => {
                    send(&outbound, agent_message::Kind::EdgeStatus(report)).await?;
                }
                _ = storage.changed() => {
                    for report in self.node.storage.unsent(&mut sent_storage_reports) {
                        send(&outbound, agent_message::Kind::StorageReport(report)).await?;
                    }
                }
                _ = integrity.changed() => {
                    let report = self.node.integrity.report();
                    if sent_integrity.as_ref() != Some(&report) {
                        sent_integrity = Some(report.clone());
                        send(&outbound, agent_message::Kind::IntegrityReport(report)).await?;
                    }
                }
                _ = volume_results.changed() => {
                    self.send_volume_results(&outbound, &mut sent_volume_results).await?;
                }
                Ok(()) = host_network.changed() => self.send_status(&outbound).await?,
                _ = status_ticks.tick() => self.send_status(&outbound).await?,
            }
        }
    }

    async fn send_status(&self, outbound: &mpsc::Sender<AgentMessage>) -> Result<(), SessionError> {
        send(outbound, agent_message::Kind::Status(self.node.status())).await
    }

    /// Returns the names of the protocol features that this agent supports on this host.
    fn features(&self) -> Vec<String> {
        let network = &self.node.network;
        let mut features = FEATURES.to_vec();
        // Only a routed network has a firewall.
        let is_routed = network.has_firewall();
        if is_routed {
            features.extend(ROUTED_FEATURES);
        }
        if network.edge().is_some() {
            features.push(plasmavmc_client::edge::FEATURE);
            features.push(plasmavmc_client::edge::NODE_ADDRESS_FEATURE);
        }
        if is_routed {
            features.push(plasmavmc_client::nics::BRIDGED_FEATURE);
        }
        if network.has_ipv6() {
            features.push("ipv6");
        }
        if network.can_isolate() {
            features.push("isolated_guests");
        }
        features.extend(plasmavmc_hypervisor::kvm::firmware::host_features());
        if plasmavmc_hypervisor::has_init() {
            features.push(container::FEATURE);
        }
        let with_kernel = self
            .node
            .registry
            .iter()
            .filter(|hypervisor| hypervisor.has_node_kernel());
        let kernels = with_kernel.map(|hypervisor| container::node_kernel_feature(hypervisor.name()));
        features.into_iter().map(str::to_owned).chain(kernels).collect()
    }

    /// Queues the `Hello` message, followed by the inventory of this node's VMs. Records the inventory's
    /// observations in `sent`.
    async fn send_hello_and_inventory(
        &self,
        outbound: &mpsc::Sender<AgentMessage>,
        sent: &mut BTreeMap<MachineId, ObservationVersion>,
    ) -> Result<(), SessionError> {
        let hello = Hello {
            node: self.node.config.node.to_string(),
            boot_id: host_boot_id(),
            incarnation: self.incarnation.to_owned(),
            agent_version: hearth_service::version().to_owned(),
            protocol_min: PROTOCOL_VERSION,
            protocol_max: PROTOCOL_VERSION,
            status: Some(self.node.status()),
            features: self.features(),
        };
        send(outbound, agent_message::Kind::Hello(hello)).await?;
        self.wait_for_first_observations().await;
        let observed = self.node.observations.all();
        for (id, observation) in &observed {
            let version = ObservationVersion {
                epoch: observation.epoch,
                seq: observation.seq,
            };
            sent.insert(id.clone(), version);
        }
        let inventory = Inventory {
            vms: observed.into_values().collect(),
            orphans: self.node.orphans(),
        };
        send(outbound, agent_message::Kind::Inventory(inventory)).await
    }

    /// Waits until every VM's task has published an observation. Right after the agent starts, the inventory
    /// would otherwise be incomplete.
    async fn wait_for_first_observations(&self) {
        let mut changed = self.node.observations.subscribe();
        let all_observed = async {
            loop {
                let observations = self.node.observations.all();
                let is_complete = self.node.vms.ids().iter().all(|id| observations.contains_key(id));
                if is_complete {
                    break;
                }
                let is_channel_closed = changed.changed().await.is_err();
                if is_channel_closed {
                    break;
                }
            }
        };
        if timeout(FIRST_OBSERVATION_TIMEOUT, all_observed).await.is_err() {
            tracing::warn!("sending the inventory before all VMs were inspected");
        }
    }

    /// Sends the observations that have changed. `sent` holds the epoch and sequence number last sent for
    /// each VM.
    async fn send_observations(
        &self,
        outbound: &mpsc::Sender<AgentMessage>,
        sent: &mut BTreeMap<MachineId, ObservationVersion>,
    ) -> Result<(), SessionError> {
        let latest = self.node.observations.all();
        sent.retain(|id, _| latest.contains_key(id));
        for (id, observed) in latest {
            let version = ObservationVersion {
                epoch: observed.epoch,
                seq: observed.seq,
            };
            let last_sent = sent.insert(id, version);
            if last_sent != Some(version) {
                send(outbound, agent_message::Kind::Observed(observed)).await?;
            }
        }
        Ok(())
    }

    /// Sends the results of volume work that differ from those in `sent`.
    async fn send_volume_results(
        &self,
        outbound: &mpsc::Sender<AgentMessage>,
        sent: &mut BTreeMap<String, VolumeWorkResult>,
    ) -> Result<(), SessionError> {
        let latest = self.volumes.results();
        sent.retain(|id, _| latest.contains_key(id));
        for (id, result) in latest {
            if sent.get(&id) != Some(&result) {
                sent.insert(id, result.clone());
                send(outbound, agent_message::Kind::VolumeResult(result)).await?;
            }
        }
        Ok(())
    }

    async fn handle(&self, kind: hub_message::Kind, context: &RequestContext) -> Result<(), SessionError> {
        match kind {
            hub_message::Kind::Welcome(welcome) if welcome.protocol != PROTOCOL_VERSION => {
                return Err(SessionError::Protocol(welcome.protocol));
            }
            hub_message::Kind::Welcome(welcome) => {
                tracing::debug!(server = welcome.server, "welcomed");
                self.node.integrity.set_scrub_interval(welcome.scrub_interval_s);
            }
            hub_message::Kind::FullSync(sync) => {
                self.unassign_all_except(&sync.assignments);
                self.assign(sync.assignments);
                self.node
                    .session
                    .has_synced
                    .store(true, std::sync::atomic::Ordering::Relaxed);
                send(&context.outbound, agent_message::Kind::AckRevision(sync.revision)).await?;
            }
            hub_message::Kind::Delta(delta) => {
                self.assign(delta.upserts);
                for id in delta.removed_vm_ids {
                    if let Ok(id) = MachineId::try_from(id) {
                        self.node.handle_unassigned(&id);
                    }
                }
                send(
                    &context.outbound,
                    agent_message::Kind::AckRevision(delta.revision),
                )
                .await?;
            }
            hub_message::Kind::Action(action) => {
                self.spawn_request_task(context, "action", |context| run_action(context, action))
            }
            hub_message::Kind::GuestCall(call) => crate::guest::serve(self.node, self.current_hub, call),
            hub_message::Kind::EdgePlan(plan) => {
                if let Some(edge) = self.node.network.edge() {
                    edge.set_plan(plan).await;
                }
            }
            hub_message::Kind::FeatureLevel(level) => {
                if LAYER_TUNING.require(FeatureLevel(level)).is_ok() {
                    plasmavmc_hypervisor::kvm::layers::enable_tuning();
                }
            }
            hub_message::Kind::SyncTrash(_) => self.node.trash.request_sync(),
            hub_message::Kind::StoragePlan(plan) => crate::storage::apply(self.node, plan),
            hub_message::Kind::VolumeWork(work) => self.volumes.apply(work),
            hub_message::Kind::Firewall(security_groups) => {
                if let Err(error) = self.node.network.update_firewall(security_groups).await {
                    tracing::warn!(error = %chain(&error), "cannot apply all security groups; retrying");
                }
            }
            hub_message::Kind::HostNetworks(networks) => {
                if let Err(error) = self.node.network.set_host_networks(networks).await {
                    tracing::warn!(error = %chain(&error), "cannot apply the bridged networks or the overlay; retrying");
                }
            }
            hub_message::Kind::OpenTransfer(id) => {
                self.spawn_request_task(context, "disk transfer", |context| serve_transfer(context, id))
            }
            hub_message::Kind::OpenConsole(open) => {
                self.spawn_request_task(context, "console viewer", |context| serve_console(context, open));
            }
        }
        Ok(())
    }

    /// A full sync lists every VM of this node, so any other observed VM is no longer assigned here.
    fn unassign_all_except(&self, assignments: &[Assignment]) {
        let assigned: BTreeSet<&str> = assignments.iter().map(|a| a.vm_id.as_str()).collect();
        for id in self.node.observations.all().into_keys() {
            if !assigned.contains(id.as_str()) {
                self.node.handle_unassigned(&id);
            }
        }
    }

    fn assign(&self, assignments: Vec<Assignment>) {
        for assignment in assignments {
            let vm = assignment.vm_id.clone();
            if let Err(error) = supervisor::assign(self.node, assignment) {
                tracing::warn!(vm, reason = %chain(&error), "assignment rejected");
            }
        }
    }

    /// Spawns a task for one of the hub's requests, or drops the request if too many are in progress.
    fn spawn_request_task<F>(
        &self,
        context: &RequestContext,
        name: &'static str,
        work: impl FnOnce(RequestContext) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let Ok(slot) = context.slots.clone().try_acquire_owned() else {
            tracing::warn!(name, "too many concurrent requests; the control plane will retry");
            return;
        };
        let work = work(context.clone());
        let task_group = self.node.tasks.clone();
        self.node.tasks.spawn(name, Kind::Background, async move {
            let _slot = slot;
            tokio::select! {
                () = work => {}
                () = task_group.stopping() => {}
            }
            Ok(())
        });
    }
}

async fn send(outbound: &mpsc::Sender<AgentMessage>, kind: agent_message::Kind) -> Result<(), SessionError> {
    match timeout(HUB_TIMEOUT, outbound.send(message(kind))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(SessionError::Ended),
        Err(_) => Err(SessionError::Timeout),
    }
}
