//! The hub's side of one agent session. The *hub* is the control-plane endpoint that the nodes' agents
//! connect to.
//!
//! ```text
//! agent                               hub
//!   Hello  ──────────────────────────>  checks name, protocol and release; registers the node
//!   <─────────────────────────  Welcome
//!   <──────────────────────── Firewall    the security groups used by the node's VMs
//!   <─────────────────────── FullSync(R)  all assignments at revision R; those that exceed
//!   <───────────────────────── Delta(R)   MAX_SYNC_BYTES follow in deltas of the same revision
//!   Inventory, Observed, ... ────────>  checked against the VM's epoch, one transaction each
//!   <──────────────────────── Delta(>R)  later changes, from a Chainfire watch
//! ```
//!
//! Any error ends the stream. The agent then reconnects, and both sides resend their full state.
//!
//! Terms:
//! * An *assignment* is the desired state of one VM on the agent's node.
//! * *Volume work* is the node's list of tasks on detached volumes.
//! * The *storage plan* is its list of tasks that move volumes, keep replicas or discard old copies.
//! * The *edge plan* is its list of external addresses: floating IPs and load balancers.
//! * A VM's *epoch* rises whenever it gets another node. The VM is then *evicted* from the old node.
//! * An *incarnation* is one run of the agent process.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use chainfire_client::{KeyValue, WatchEvent, WatchUpdate};
use hearth_service::tasks::chain;
use hearth_types::{Name, VmId, VolumeId};
use iam_client::feature_level::{self, FeatureLevelRecord};
use plasmavmc_client::agent::{
    self, AgentMessage, Delta, FullSync, Hello, VolumeWork, VolumeWorkResult, Welcome, agent_message,
    hub_message,
};
use plasmavmc_client::edge;
use plasmavmc_store::copy_checks::{CheckWriter, CopyHolder};
use plasmavmc_store::network::security::SECURITY_GROUPS;
use plasmavmc_store::node::{is_supported_agent, unsupported_agent_message};
use plasmavmc_store::records::{AssignRecord, VolumeRecord};
use plasmavmc_store::storage::tasks_of;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::observe::ObservationOutcome;
use plasmavmc_store::{Store, StoreError, decode, keys};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::convert::{self, InvalidReport};
use crate::firewall::{GroupId, GroupVersions};
use crate::host_network::StoredLeases;
use crate::host_networks::CurrentHostNetworks;
use crate::{AgentConnection, AgentSender, Hub, lock, send};

/// The version of the agent protocol that this server speaks.
const PROTOCOL_VERSION: u32 = 1;
/// How long to wait for the agent's `Hello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of the assignments or security groups in one message. gRPC clients accept 4 MiB by default.
const MAX_SYNC_BYTES: usize = 2 << 20;

/// Maximum number of volume tasks in one message of the initial sync.
const MAX_VOLUME_TASKS_PER_MESSAGE: usize = 1000;
/// Maximum number of storage tasks sent to a node at a time. The rest are sent as these finish.
const MAX_STORAGE_TASKS: usize = 4096;

/// Converts a Chainfire revision to the protocol's unsigned form.
fn wire_revision(revision: i64) -> u64 {
    u64::try_from(revision).unwrap_or(0)
}

fn set_session_gauge(hub: &Hub, session_count: usize) {
    let value = i64::try_from(session_count).unwrap_or(i64::MAX);
    hub.inner.metrics.agent_sessions.set(value);
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error("the agent closed the stream")]
    Closed,
    #[error("the stream failed: {}", .0.message())]
    StreamFailed(Status),
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    InvalidReport(#[from] InvalidReport),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{}", .0.message)]
    FeatureLevel(hearth_service::error::ApiError),
    #[error("the assignment watch ended")]
    Watch(#[source] chainfire_client::Error),
    #[error("the assignment history was compacted")]
    Compacted,
    #[error("replaced by a newer session of the node")]
    Replaced,
    #[error("this server is shutting down")]
    ShuttingDown,
    #[error("cannot send to the agent: {0}")]
    Unreachable(&'static str),
}

impl SessionEnd {
    /// Returns the gRPC status that the agent receives when the stream ends.
    fn status(&self) -> Status {
        let text = chain(self);
        match self {
            Self::Refused(_) | Self::InvalidReport(_) => Status::invalid_argument(text),
            Self::Replaced => Status::already_exists(text),
            _ => Status::unavailable(text),
        }
    }
}

/// Whether a message replaces the agent's list or amends it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncMode {
    Full,
    Incremental,
}

/// The entries to add to or replace in one of the agent's lists, and the IDs of the entries to remove.
struct ListChanges<T> {
    upserts: Vec<T>,
    removed_ids: Vec<String>,
}

impl<T> ListChanges<T> {
    fn upserting(upserts: Vec<T>) -> Self {
        Self {
            upserts,
            removed_ids: Vec::new(),
        }
    }

    fn removing(id: String) -> Self {
        Self {
            upserts: Vec::new(),
            removed_ids: vec![id],
        }
    }
}

struct Session {
    hub: Hub,
    node: Name,
    to_agent: AgentSender,
    /// The agent's incarnation ID, which is stored with each of its reports.
    incarnation: String,
    hello: Hello,
    /// The highest assignment revision sent to the agent.
    assignment_revision: i64,
    /// The revision of the initial list of volume tasks. The watch on these tasks starts after it.
    volume_work_revision: i64,
    /// The security groups of each VM sent to the agent, by VM ID.
    groups_by_vm: BTreeMap<String, Vec<GroupId>>,
    /// The version of each security group that the agent has received.
    sent_groups: GroupVersions,
    host_networks: watch::Receiver<CurrentHostNetworks>,
    /// The guests' DHCP leases that this session has stored.
    stored_leases: StoredLeases,
    copy_checks: CheckWriter,
    /// The edge plan that was sent last.
    sent_edge_plan: Option<agent::EdgePlan>,
}

/// Runs a session until it ends, then unregisters it and sends the reason to the agent.
pub(super) async fn run(hub: Hub, node: Name, mut inbound: Streaming<AgentMessage>, to_agent: AgentSender) {
    static NEXT_SESSION_ID: AtomicU64 = AtomicU64::new(1);
    let session_id = NEXT_SESSION_ID.fetch_add(1, Ordering::Relaxed);
    let replaced = CancellationToken::new();
    let end_reason = tokio::select! {
        result = handshake_and_serve(&hub, &node, &mut inbound, &to_agent, session_id, &replaced) => {
            let Err(end_reason) = result;
            end_reason
        }
        () = replaced.cancelled() => SessionEnd::Replaced,
        () = hub.inner.tasks.stopping() => SessionEnd::ShuttingDown,
    };
    unregister_session(&hub, &node, session_id);
    match &end_reason {
        SessionEnd::Closed | SessionEnd::ShuttingDown => {
            tracing::info!(%node, why = %end_reason, "agent session ended")
        }
        _ => tracing::warn!(%node, why = %chain(&end_reason), "agent session ended"),
    }

    // If the queue is full, the agent is not reading. It will see the end of the stream instead of this
    // status.
    let _ = to_agent.try_send(Err(end_reason.status()));
}

fn unregister_session(hub: &Hub, node: &Name, session_id: u64) {
    let mut sessions = lock(&hub.inner.sessions);
    // A newer session of this node may have replaced the entry, and must stay registered.
    let is_current = sessions
        .get(node)
        .is_some_and(|current| current.session_id == session_id);
    if is_current {
        sessions.remove(node);
    }
    set_session_gauge(hub, sessions.len());
}

/// Runs until the session ends, and returns the reason as an error.
async fn handshake_and_serve(
    hub: &Hub,
    node: &Name,
    inbound: &mut Streaming<AgentMessage>,
    to_agent: &AgentSender,
    session_id: u64,
    replaced: &CancellationToken,
) -> Result<Infallible, SessionEnd> {
    let hello = receive_hello(inbound, node).await?;
    let mut session = Session {
        hub: hub.clone(),
        node: node.clone(),
        to_agent: to_agent.clone(),
        incarnation: hello.incarnation.clone(),
        hello,
        assignment_revision: 0,
        volume_work_revision: 0,
        groups_by_vm: BTreeMap::new(),
        sent_groups: GroupVersions::new(),
        host_networks: hub.inner.host_networks.subscribe(),
        stored_leases: StoredLeases::default(),
        copy_checks: CheckWriter::new(CopyHolder::Node(node.clone())),
        sent_edge_plan: None,
    };
    session.initialize(session_id, replaced).await?;
    session.serve(inbound).await
}

/// Waits for the agent's `Hello` and checks that it matches the certificate and that the agent is compatible.
async fn receive_hello(inbound: &mut Streaming<AgentMessage>, node: &Name) -> Result<Hello, SessionEnd> {
    let received = tokio::time::timeout(HELLO_TIMEOUT, inbound.message())
        .await
        .map_err(|_| SessionEnd::Refused("no hello within 10 seconds".to_owned()))?;
    let first_message = received
        .map_err(SessionEnd::StreamFailed)?
        .ok_or(SessionEnd::Closed)?;
    let Some(agent_message::Kind::Hello(hello)) = first_message.kind else {
        return Err(SessionEnd::Refused("the first message is not a hello".to_owned()));
    };
    if hello.node != node.as_str() {
        let text = format!(
            "the certificate is for node `{node}`, but the hello names `{}`",
            hello.node
        );
        return Err(SessionEnd::Refused(text));
    }
    if hello.incarnation.is_empty() {
        return Err(SessionEnd::Refused("the hello has no incarnation".to_owned()));
    }
    if !(hello.protocol_min..=hello.protocol_max).contains(&PROTOCOL_VERSION) {
        let text = format!(
            "the agent speaks protocol {} to {}, this server {PROTOCOL_VERSION}; upgrade the older one",
            hello.protocol_min, hello.protocol_max
        );
        return Err(SessionEnd::Refused(text));
    }
    if !is_supported_agent(&hello.features) {
        return Err(SessionEnd::Refused(unsupported_agent_message(node)));
    }
    Ok(hello)
}

impl Session {
    fn store(&self) -> &Store {
        &self.hub.inner.store
    }

    /// Refuses an agent that lacks a protection that this cluster requires.
    async fn check_capabilities(&self, status: &agent::NodeStatus) -> Result<(), SessionEnd> {
        // A restore drill is a trial restore that runs beside the original cluster. It must not use that
        // cluster's network or shared storage.
        let is_isolated =
            status.network_mode == "user" && status.storage_classes.iter().all(|class| class == "local");
        if self.hub.identity().is_drill() && !is_isolated {
            return Err(SessionEnd::Refused(
                "this cluster is a restore drill, and this agent cannot isolate its guests; upgrade it"
                    .to_owned(),
            ));
        }

        // An agent that reports no network status is too old to encrypt. If it routes guest traffic to other
        // nodes, it would send that traffic in the clear.
        let can_encrypt = status.network.is_some();
        let uses_overlay = status.network_mode == "routed";
        if !can_encrypt && uses_overlay && self.store().overlay().await?.value.encrypted {
            return Err(SessionEnd::Refused(
                "the overlay is encrypted, and this agent cannot encrypt; upgrade it".to_owned(),
            ));
        }
        Ok(())
    }

    /// Registers the node, replaces any older session of the node, and sends the agent its full desired
    /// state.
    async fn initialize(&mut self, session_id: u64, replaced: &CancellationToken) -> Result<(), SessionEnd> {
        let status = self.hello.status.clone().unwrap_or_default();
        self.check_capabilities(&status).await?;

        // After a restore, the cluster waits for each node to report the VMs and volumes that it has. An
        // agent sends that report before it opens a session, so the wait for this node is over.
        self.store().mark_node_reported(&self.node).await?;
        self.register_node(&status).await?;
        self.become_current_session(session_id, replaced);
        tracing::info!(node = %self.node, incarnation = %self.incarnation, "agent connected");
        let scrub_interval = self.hub.inner.config.scrub_interval();
        let welcome = Welcome {
            protocol: PROTOCOL_VERSION,
            server: self.hub.inner.server_name.clone(),
            scrub_interval_s: scrub_interval.map_or(0, |interval| interval.as_secs()),
        };
        self.send_message(hub_message::Kind::Welcome(welcome)).await?;
        self.send_feature_level().await?;
        self.send_host_networks().await?;
        self.send_all_assignments().await?;
        self.send_all_volume_work().await
    }

    /// Routes the hub's messages for this node to this session, and ends the node's previous session.
    fn become_current_session(&self, session_id: u64, replaced: &CancellationToken) {
        let connected = AgentConnection {
            session_id,
            to_agent: self.to_agent.clone(),
            replaced: replaced.clone(),
        };
        let previous = {
            let mut sessions = lock(&self.hub.inner.sessions);
            let previous = sessions.insert(self.node.clone(), connected);
            set_session_gauge(&self.hub, sessions.len());
            previous
        };
        if let Some(previous) = previous {
            previous.replaced.cancel();
        }
    }

    /// Sends the node's storage tasks, security groups and assignments, in that order.
    async fn send_all_assignments(&mut self) -> Result<(), SessionEnd> {
        let assigned = self.store().assignments(&self.node).await?;
        self.assignment_revision = assigned.revision;
        self.send_storage_plan().await?;
        let mut all_assignments: Vec<_> = assigned
            .vms
            .iter()
            .map(|vm| convert::assignment(vm, &self.node, &self.hub.inner.config))
            .collect();

        // Send a removal for every evicted VM, even if the node has already deleted it: the report of that
        // deletion may never have reached a server.
        let evicted = self.store().all_evicted(&self.node).await?;
        for (vm, eviction) in &evicted {
            all_assignments.push(convert::removal_assignment(*vm, eviction.epoch, eviction));
        }

        if self.supports_security_groups() {
            // Groups from an empty cache would block the VMs' traffic.
            self.wait_for_firewall_cache().await;
        }
        self.track_groups(&all_assignments);
        self.send_groups(SyncMode::Full).await?;

        // The first part replaces the agent's list, and the other parts add to it.
        let mut parts = convert::split_assignments(all_assignments, MAX_SYNC_BYTES).into_iter();
        let sync = FullSync {
            revision: wire_revision(self.assignment_revision),
            assignments: parts.next().unwrap_or_default(),
        };
        self.send_message(hub_message::Kind::FullSync(sync)).await?;
        for upserts in parts {
            self.send_delta(ListChanges::upserting(upserts)).await?;
        }
        Ok(())
    }

    async fn wait_for_firewall_cache(&self) {
        // The cache's version is 0 until it has been loaded.
        let mut versions = self.hub.inner.firewall.subscribe();
        let is_loaded = versions.wait_for(|version| *version > 0).await.is_ok();
        assert!(is_loaded, "the firewall cache lives as long as the hub");
    }

    async fn send_all_volume_work(&mut self) -> Result<(), SessionEnd> {
        let (revision, work) = self.store().volume_work(&self.node).await?;
        self.volume_work_revision = revision;

        let mut parts = work.chunks(MAX_VOLUME_TASKS_PER_MESSAGE);
        let first = parts.next().unwrap_or_default();
        self.send_volume_work(ListChanges::upserting(first.to_vec()), SyncMode::Full)
            .await?;
        for part in parts {
            self.send_volume_work(ListChanges::upserting(part.to_vec()), SyncMode::Incremental)
                .await?;
        }
        Ok(())
    }

    /// Waits until the bridged networks and the overlay are loaded, then sends them if the agent supports
    /// host networks.
    async fn send_host_networks(&mut self) -> Result<(), SessionEnd> {
        let current = match self.host_networks.wait_for(Option::is_some).await {
            Ok(current) => current.clone(),
            Err(_closed) => None,
        };
        // Only an agent that reports a network status supports host networks.
        let is_supported = self
            .hello
            .status
            .as_ref()
            .is_some_and(|status| status.network.is_some());
        if is_supported && let Some(current) = current {
            self.send_message(hub_message::Kind::HostNetworks((*current).clone()))
                .await?;
        }
        Ok(())
    }

    async fn send_storage_plan(&self) -> Result<(), SessionEnd> {
        let records = self.store().list_all(&tasks_of(self.node.as_str())).await?;
        let tasks = records
            .into_iter()
            .take(MAX_STORAGE_TASKS)
            .map(|record| crate::storage::task(record.value))
            .collect();
        self.send_message(hub_message::Kind::StoragePlan(agent::StoragePlan { tasks }))
            .await
    }

    fn supports_security_groups(&self) -> bool {
        self.hello
            .features
            .iter()
            .any(|feature| feature == SECURITY_GROUPS)
    }

    /// Records which security groups the VMs of these assignments use.
    fn track_groups(&mut self, assignments: &[agent::Assignment]) {
        for assignment in assignments {
            let mut groups: Vec<GroupId> = Vec::new();
            if let Some(spec) = &assignment.spec {
                groups.extend_from_slice(&spec.security_groups);
                for nic in &spec.secondary_nics {
                    groups.extend_from_slice(&nic.security_groups);
                }
            }
            self.groups_by_vm.insert(assignment.vm_id.clone(), groups);
        }
    }

    /// Sends the changes to the security groups that this node needs. A full sync is sent even if it is empty.
    async fn send_groups(&mut self, mode: SyncMode) -> Result<(), SessionEnd> {
        if !self.supports_security_groups() {
            return Ok(());
        }
        let groups_in_use: BTreeSet<GroupId> = self.groups_by_vm.values().flatten().cloned().collect();
        let update = self
            .hub
            .inner
            .firewall
            .update_for_node(&groups_in_use, &mut self.sent_groups);
        let is_full_sync = mode == SyncMode::Full;
        if update.is_none() && !is_full_sync {
            return Ok(());
        }
        let update = agent::Firewall {
            full: is_full_sync,
            ..update.unwrap_or_default()
        };
        for part in convert::split_firewall_update(update, MAX_SYNC_BYTES) {
            self.send_message(hub_message::Kind::Firewall(part)).await?;
        }
        Ok(())
    }

    /// Sends the node's edge plan if it has changed.
    async fn send_edge_plan(&mut self) -> Result<(), SessionEnd> {
        let is_supported = self.hello.features.iter().any(|feature| feature == edge::FEATURE);
        let Some(plan) = self.hub.inner.edge.plan(&self.node) else {
            // The cache has not been loaded yet.
            return Ok(());
        };
        if !is_supported || self.sent_edge_plan.as_ref() == Some(&plan) {
            return Ok(());
        }
        self.sent_edge_plan = Some(plan.clone());
        self.send_message(hub_message::Kind::EdgePlan(plan)).await
    }

    /// Sends tasks on detached volumes.
    async fn send_volume_work(
        &self,
        changes: ListChanges<VolumeRecord>,
        mode: SyncMode,
    ) -> Result<(), SessionEnd> {
        let work = VolumeWork {
            tasks: changes.upserts.iter().map(convert::volume_task).collect(),
            removed_volume_ids: changes.removed_ids,
            full: mode == SyncMode::Full,
        };
        self.send_message(hub_message::Kind::VolumeWork(work)).await
    }

    /// Sends the volume tasks that were assigned to this node, changed or withdrawn.
    async fn handle_volume_work_events(&self, events: &[WatchEvent]) -> Result<(), SessionEnd> {
        let mut upserts: Vec<VolumeRecord> = Vec::new();
        let mut removed_ids = Vec::new();
        // If a batch has several events for one volume, each discards the task that the earlier ones queued.
        for event in events {
            match event {
                WatchEvent::Put { kv, .. } => {
                    if let Some(record) = self.store().volume_of_work_entry(kv, &self.node).await? {
                        upserts.retain(|queued| queued.id != record.id);
                        upserts.push(record);
                    }
                }
                WatchEvent::Delete { key, .. } => {
                    if let Some(id) = keys::parse_last_segment::<VolumeId>(key) {
                        upserts.retain(|queued| queued.id != id);
                        removed_ids.push(id.to_string());
                    }
                }
            }
        }
        // A fail point lets tests stop the server at this step. Otherwise it does nothing.
        self.store().fail_points().reach("volume.telling").await;
        self.send_volume_work(ListChanges { upserts, removed_ids }, SyncMode::Incremental)
            .await
    }

    async fn handle_volume_result(&self, result: &VolumeWorkResult) -> Result<(), SessionEnd> {
        let Ok(volume) = result.volume_id.parse::<VolumeId>() else {
            return Err(SessionEnd::Refused(format!(
                "invalid volume id `{}`",
                result.volume_id
            )));
        };
        let report = convert::reconciler_report(result);
        let store = self.store();
        store.fail_points().reach("volume.heard").await;
        let is_assigned = store
            .apply_volume_report(&self.node, volume, &report, now_ms())
            .await?;
        // Withdraw a task that is no longer this node's.
        if !is_assigned {
            self.send_volume_work(ListChanges::removing(volume.to_string()), SyncMode::Incremental)
                .await?;
        }
        Ok(())
    }

    /// Sends the assignment changes up to `self.assignment_revision`.
    async fn send_delta(&self, changes: ListChanges<agent::Assignment>) -> Result<(), SessionEnd> {
        let delta = Delta {
            revision: wire_revision(self.assignment_revision),
            upserts: changes.upserts,
            removed_vm_ids: changes.removed_ids,
        };
        self.send_message(hub_message::Kind::Delta(delta)).await
    }

    /// Handles the agent's messages and forwards changes to it until an error ends the session. The watches
    /// start just after the revisions of the initial sync, so no change is missed.
    async fn serve(mut self, inbound: &mut Streaming<AgentMessage>) -> Result<Infallible, SessionEnd> {
        let chainfire = self.store().client();
        let first_unsent_revision = self.assignment_revision + 1;
        let mut assignments = chainfire.watch(keys::assigned_to(&self.node), first_unsent_revision);
        let mut volume_work =
            chainfire.watch(keys::volume_work_of(&self.node), self.volume_work_revision + 1);
        // This key is written to make all nodes sync their trash, which holds deleted disks for a while.
        let mut trash_signal = chainfire.watch(keys::TRASH_SYNC_SIGNAL, first_unsent_revision);
        let mut storage_tasks = chainfire.watch(tasks_of(self.node.as_str()), first_unsent_revision);
        let mut level_changes = chainfire.watch(feature_level::KEY, first_unsent_revision);
        // The level may have risen since the initial sync read it.
        self.send_feature_level().await?;

        // Pick up firewall changes made between the initial sync and this subscription.
        let mut firewall = self.hub.inner.firewall.subscribe();
        firewall.mark_changed();
        // The initial sync includes no edge plan, so the loop sends the first.
        let mut edge = self.hub.inner.edge.subscribe();
        edge.mark_changed();

        loop {
            tokio::select! {
                message = inbound.message() => {
                    let message = message.map_err(SessionEnd::StreamFailed)?.ok_or(SessionEnd::Closed)?;
                    self.handle_message(message).await?;
                }
                update = assignments.next() => match update.map_err(SessionEnd::Watch)? {
                    WatchUpdate::Events { revision, events } => self.handle_assignment_events(revision, &events).await?,
                    WatchUpdate::Progress { .. } => {}
                    WatchUpdate::Compacted { .. } => return Err(SessionEnd::Compacted),
                },
                update = volume_work.next() => match update.map_err(SessionEnd::Watch)? {
                    WatchUpdate::Events { events, .. } => self.handle_volume_work_events(&events).await?,
                    WatchUpdate::Progress { .. } => {}
                    WatchUpdate::Compacted { .. } => return Err(SessionEnd::Compacted),
                },
                update = trash_signal.next() => match update.map_err(SessionEnd::Watch)? {
                    WatchUpdate::Events { .. } => self.request_trash_sync().await?,
                    WatchUpdate::Progress { .. } => {}
                    WatchUpdate::Compacted { .. } => return Err(SessionEnd::Compacted),
                },
                update = storage_tasks.next() => match update.map_err(SessionEnd::Watch)? {
                    WatchUpdate::Events { .. } => self.send_storage_plan().await?,
                    WatchUpdate::Progress { .. } => {}
                    WatchUpdate::Compacted { .. } => return Err(SessionEnd::Compacted),
                },
                update = level_changes.next() => match update.map_err(SessionEnd::Watch)? {
                    WatchUpdate::Events { .. } => self.send_feature_level().await?,
                    WatchUpdate::Progress { .. } => {}
                    WatchUpdate::Compacted { .. } => return Err(SessionEnd::Compacted),
                },
                Ok(()) = edge.changed() => self.send_edge_plan().await?,
                Ok(()) = self.host_networks.changed() => self.send_host_networks().await?,
                // The sender lives as long as the hub, so this channel never closes.
                Ok(()) = firewall.changed() => self.send_groups(SyncMode::Incremental).await?,
            }
        }
    }

    /// Agents of the previous release do not know this message. None is left once the level has risen.
    async fn send_feature_level(&self) -> Result<(), SessionEnd> {
        let level = feature_level::read(self.store().client()).await;
        let level = level.map_err(SessionEnd::FeatureLevel)?;
        if level == FeatureLevelRecord::level_of(None) {
            return Ok(());
        }
        self.send_message(hub_message::Kind::FeatureLevel(level.0)).await
    }

    async fn request_trash_sync(&self) -> Result<(), SessionEnd> {
        // The message is only a signal. Its value has no meaning.
        self.send_message(hub_message::Kind::SyncTrash(true)).await
    }

    async fn send_message(&self, kind: hub_message::Kind) -> Result<(), SessionEnd> {
        send(&self.to_agent, kind).await.map_err(SessionEnd::Unreachable)
    }

    async fn register_node(&self, status: &agent::NodeStatus) -> Result<(), SessionEnd> {
        let hello = &self.hello;
        let record = convert::node_record(status, &hello.agent_version, &hello.boot_id, &hello.features)?;
        // If an earlier run of the agent announced a shutdown, that shutdown is over.
        self.store()
            .clear_shutdown_mark(&self.node, &self.incarnation, now_ms())
            .await?;
        Ok(self.store().register_node(&self.node, &record).await?)
    }

    async fn handle_message(&mut self, message: AgentMessage) -> Result<(), SessionEnd> {
        match message.kind {
            Some(agent_message::Kind::Inventory(inventory)) => {
                for orphan in &inventory.orphans {
                    tracing::warn!(node = %self.node, orphan, "the agent reported an unowned resource");
                }
                for observation in &inventory.vms {
                    self.handle_observation(observation).await?;
                }
                Ok(())
            }
            Some(agent_message::Kind::Observed(observation)) => self.handle_observation(&observation).await,
            Some(agent_message::Kind::VolumeResult(result)) => self.handle_volume_result(&result).await,
            Some(agent_message::Kind::StorageReport(report)) => {
                Ok(self.store().apply_storage_report(&self.node, &report).await?)
            }
            Some(agent_message::Kind::IntegrityReport(report)) => {
                let store = &self.hub.inner.store;
                Ok(self.copy_checks.replace(store, &report.checks).await?)
            }
            Some(agent_message::Kind::EdgeStatus(status)) => {
                let record = crate::edge::status_record(&status);
                Ok(self.store().set_edge_status(&self.node, record.as_ref()).await?)
            }
            Some(agent_message::Kind::Status(status)) => {
                self.register_node(&status).await?;
                let network = status.network.unwrap_or_default();
                Ok(self
                    .stored_leases
                    .record(&self.hub.inner.store, &self.node, &network)
                    .await?)
            }
            Some(agent_message::Kind::AckRevision(revision)) => {
                tracing::trace!(node = %self.node, revision, "assignments taken over");
                Ok(())
            }
            Some(agent_message::Kind::Hello(_)) => Err(SessionEnd::Refused("duplicate hello".to_owned())),
            // This server never asks an agent for an action, so it ignores action results.
            //
            // `None` is a kind of message that only a newer agent knows. Ignoring it is safe, because such an
            // agent still reports everything essential in the kinds above.
            Some(agent_message::Kind::ActionResult(_)) | None => Ok(()),
        }
    }

    async fn handle_observation(&self, observation: &agent::Observed) -> Result<(), SessionEnd> {
        let Ok(vm) = observation.vm_id.parse::<VmId>() else {
            return Err(SessionEnd::Refused(format!(
                "invalid VM id `{}`",
                observation.vm_id
            )));
        };
        // `passage` is the protocol's name for the progress of a migration.
        if let Some(migration) = &observation.passage {
            let report = convert::migration_report(migration);
            let store = self.store();
            let is_party_to_migration = store
                .apply_migration_report(&self.node, vm, &report, now_ms())
                .await?;
            if migration.arriving {
                // The report comes from the migration's target. The VM still runs on the source, so its
                // observed state is not updated.
                if !is_party_to_migration {
                    self.handle_unassigned_vm(vm, observation).await?;
                }
                return Ok(());
            }
        }

        // Store the snapshot report before the observed state. A client sees from the observed state that a
        // rollback or clone has finished, and the VM must by then be free for the client's next request.
        if let Some(report) = &observation.snapshots {
            let store = self.store();
            store
                .apply_snapshot_report(&self.node, vm, observation.epoch, report, now_ms())
                .await?;
        }

        let record = convert::observed_record(observation, &self.incarnation)?;
        let volumes = convert::reported_volumes(observation);
        let outcome = self.store().observe(&self.node, vm, &record, &volumes).await?;
        let metrics = &self.hub.inner.metrics;
        match outcome {
            ObservationOutcome::Accepted => {
                metrics.observations_accepted.inc();
            }
            ObservationOutcome::Released => {
                metrics.observations_accepted.inc();
                metrics.vms_released.inc();
                tracing::info!(%vm, node = %self.node, "VM deleted and its resources released");
            }
            ObservationOutcome::Refused(why) => {
                metrics.observations_refused.inc();
                tracing::debug!(%vm, node = %self.node, %why, "report refused");
            }
            ObservationOutcome::NotAssigned => self.handle_unassigned_vm(vm, observation).await?,
        }
        Ok(())
    }

    /// Handles a report about a VM that is not assigned to this node.
    ///
    /// If the VM was evicted from the node, the agent is told to delete its leftovers. Any other VM is only
    /// unassigned, and its data is left for an operator.
    async fn handle_unassigned_vm(&self, vm: VmId, observation: &agent::Observed) -> Result<(), SessionEnd> {
        let store = self.store();
        if let Some(evicted) = store.evicted(&self.node, vm).await? {
            let is_gone = observation.state() == agent::VmState::Gone;
            // A higher epoch belongs to a newer instance of the VM, which must not be removed.
            let is_evicted_instance = observation.epoch <= evicted.epoch;
            if !is_gone && is_evicted_instance {
                tracing::warn!(%vm, node = %self.node, epoch = observation.epoch, "the VM runs on another node; removing its leftovers");
                let removal = convert::removal_assignment(vm, observation.epoch, &evicted);
                return self.send_delta(ListChanges::upserting(vec![removal])).await;
            }
            if observation.epoch < evicted.epoch {
                // An earlier instance is gone. The node may have received the VM again since this report.
                let removal = convert::removal_assignment(vm, evicted.epoch, &evicted);
                return self.send_delta(ListChanges::upserting(vec![removal])).await;
            }
            // The evicted instance is gone, or a newer one has replaced it.
            store
                .delete_eviction_record(&self.node, vm, evicted.epoch)
                .await?;
        }
        self.send_delta(ListChanges::removing(vm.to_string())).await
    }

    /// Sends the assignment changes of a batch of watch events that ends at `revision`.
    async fn handle_assignment_events(
        &mut self,
        revision: i64,
        events: &[WatchEvent],
    ) -> Result<(), SessionEnd> {
        let ListChanges { upserts, removed_ids } = self.assignment_changes(events).await?;
        self.assignment_revision = revision;
        self.store().fail_points().reach("assign.telling").await;

        // Send the security groups before the assignments that refer to them.
        for vm_id in &removed_ids {
            self.groups_by_vm.remove(vm_id);
        }
        self.track_groups(&upserts);
        self.send_groups(SyncMode::Incremental).await?;

        // The first delta carries all removals.
        let mut parts = convert::split_assignments(upserts, MAX_SYNC_BYTES).into_iter();
        let first = ListChanges {
            upserts: parts.next().unwrap_or_default(),
            removed_ids,
        };
        self.send_delta(first).await?;
        for upserts in parts {
            self.send_delta(ListChanges::upserting(upserts)).await?;
        }
        Ok(())
    }

    /// Turns a batch of watch events into changes to the agent's assignments.
    async fn assignment_changes(
        &self,
        events: &[WatchEvent],
    ) -> Result<ListChanges<agent::Assignment>, SessionEnd> {
        let mut upserts: Vec<agent::Assignment> = Vec::new();
        let mut removed_ids = Vec::new();
        for event in events {
            match event {
                WatchEvent::Put { kv, .. } => {
                    if let Some(assignment) = self.load_assignment(kv).await? {
                        // A batch may hold several versions of one assignment. The record that was just read
                        // is the newest.
                        upserts.retain(|queued| queued.vm_id != assignment.vm_id);
                        upserts.push(assignment);
                    }
                }
                WatchEvent::Delete { key, .. } => {
                    if let Some(id) = keys::parse_last_segment::<VmId>(key) {
                        let vm_id = id.to_string();
                        upserts.retain(|queued| queued.vm_id != vm_id);
                        // If the VM was evicted, its disks are now on another node, so this node is told to
                        // delete its leftovers. Otherwise the VM is only unassigned.
                        let evicted = self.store().evicted(&self.node, id).await?;
                        match evicted {
                            Some(evicted) => {
                                upserts.push(convert::removal_assignment(id, evicted.epoch, &evicted))
                            }
                            None => removed_ids.push(vm_id),
                        }
                    }
                }
            }
        }
        Ok(ListChanges { upserts, removed_ids })
    }

    /// Builds the assignment for a key that assigns a VM to this node. Returns `None` if the key is
    /// malformed, or if the VM is no longer on this node or migrating to it.
    async fn load_assignment(&self, kv: &KeyValue) -> Result<Option<agent::Assignment>, SessionEnd> {
        let assign: AssignRecord = decode(kv)?.value;
        let Some(vm) = keys::parse_last_segment::<VmId>(&kv.key) else {
            return Ok(None);
        };
        let record = self
            .store()
            .assigned_vm(assign.project_id, vm, &self.node)
            .await?;
        Ok(record.map(|record| convert::assignment(&record, &self.node, &self.hub.inner.config)))
    }
}
