//! The session with the control plane: a bidirectional gRPC stream that carries assignments to the agent and
//! observations back. The agent connects to any replica's hub, and reconnects with back-off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use hearth_service::tasks::{Kind, chain};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{
    Action, ActionResult, AgentMessage, Assignment, ConsoleChunk, Hello, HubMessage, Inventory, OpenConsole,
    VolumeWorkResult, action, agent_message, hub_message,
};
use plasmavmc_hypervisor::{MachineId, host_boot_id};
use tokio::sync::{Semaphore, broadcast, mpsc};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::Status;
use tonic::transport::Channel;

use crate::hub_client::{CurrentHub, HUB_LIMIT, HubAddressError, dial};
use crate::net::Edge;
use crate::node::Node;
use crate::supervisor;
use crate::volume_reconciler::VolumeReconciler;

/// The version of the agent protocol that this agent implements.
const PROTOCOL: u32 = 1;
/// Features that this agent supports only on a routed network.
const WHERE_ROUTED: [&str; 3] = [plasmavmc_client::nics::FEATURE, "security_groups", "networks"];
/// Features that this agent supports on every host. None may be removed: servers of release 42771329 check
/// each of them, and VM records refer to some.
const FEATURES: &[&str] = &[
    plasmavmc_client::devices::FEATURE,
    plasmavmc_client::hardware::EXTENDED_FEATURE,
    plasmavmc_client::guest::FEATURE,
    plasmavmc_client::trash::FEATURE,
    plasmavmc_client::storage::FEATURE,
    plasmavmc_client::storage::PROTECTION_FEATURE,
    plasmavmc_client::startup::FEATURE,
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
const STATUS_EVERY: Duration = Duration::from_secs(10);
/// Capacity of the outgoing queue. If it stays full because the hub does not read, the session ends.
const MAX_QUEUED: usize = 64;
/// Maximum number of connections to try for a console or transfer. The relay of a compute-only node sends
/// each connection to the next server in turn, and only the server that holds the session expects the call.
const MAX_ATTACH_ATTEMPTS: usize = 32;
/// How long the inventory waits for every VM's first observation.
const OWNERS_LIMIT: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// A session that lasts this long resets the reconnection back-off.
const GOOD_STREAM: Duration = Duration::from_secs(30);
/// Maximum number of concurrent actions, consoles and disk transfers.
const MAX_SIDE_TASKS: usize = 64;
const CONSOLE_QUEUE: usize = 16;

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Address(#[from] HubAddressError),
    #[error("the control plane did not respond in time")]
    Silent,
    #[error("the control plane closed the stream")]
    Ended,
    #[error("the control plane speaks protocol {0}, this agent {PROTOCOL}")]
    Protocol(u32),
    #[error(transparent)]
    Status(#[from] Status),
}

/// Keeps a stream open until the agent stops.
pub(crate) async fn keep_connected(
    node: Arc<Node>,
    identity: Option<Identity>,
    current: CurrentHub,
    incarnation: String,
) {
    let tasks = node.tasks.clone();
    let volumes = Arc::new(VolumeReconciler::new(node.clone()));
    let mut pause = FIRST_PAUSE;
    for attempt in 0_usize.. {
        let hubs = &node.config.hubs;
        let Some(hub) = hubs.get(attempt % hubs.len().max(1)) else {
            return;
        };
        let started = Instant::now();
        let session = Session {
            node: &node,
            volumes: &volumes,
            current: &current,
            incarnation: &incarnation,
            hub,
        };
        let ended = tokio::select! {
            ended = session.run(identity.as_ref()) => ended,
            () = tasks.stopping() => return,
        };
        current.set(None);
        node.session
            .has_synced
            .store(false, std::sync::atomic::Ordering::Relaxed);
        let lasted = started.elapsed();
        let reason = ended.err().map_or_else(String::new, |e| chain(&e));
        tracing::warn!(
            hub,
            reason,
            lasted_s = lasted.as_secs(),
            "not connected to the control plane; reconnecting"
        );
        if lasted > GOOD_STREAM {
            pause = FIRST_PAUSE;
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = tasks.stopping() => return,
        }
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// One connection to a hub.
struct Session<'a> {
    node: &'a Arc<Node>,
    volumes: &'a Arc<VolumeReconciler>,
    current: &'a CurrentHub,
    incarnation: &'a str,
    hub: &'a str,
}

/// The state shared by the tasks that serve the hub's requests for actions, consoles and disk transfers.
#[derive(Clone)]
struct Side {
    node: Arc<Node>,
    hub: String,
    identity: Option<Identity>,
    out: mpsc::Sender<AgentMessage>,
    slots: Arc<Semaphore>,
}

fn message(kind: agent_message::Kind) -> AgentMessage {
    AgentMessage { kind: Some(kind) }
}

impl Session<'_> {
    async fn run(&self, identity: Option<&Identity>) -> Result<(), SessionError> {
        let channel = dial(self.hub, identity)?;
        crate::holdings::report(self.node, channel.clone()).await?;
        let mut client = AgentHubClient::new(channel.clone());
        let (out, queue) = mpsc::channel(MAX_QUEUED);
        let mut changed = self.node.observations.subscribe();
        changed.mark_unchanged();
        let mut host_network = self.node.network.host_status();
        host_network.mark_unchanged();
        let mut storage = self.node.storage.subscribe();
        let mut sent_reports = BTreeMap::new();
        let mut worked = self.volumes.subscribe();
        let edge = self.node.network.edge().map(Edge::status);
        let mut edge = futures::stream::iter(edge).flat_map(WatchStream::new);
        let mut sent = BTreeMap::new();
        let mut sent_results = BTreeMap::new();
        self.greet(&out, &mut sent).await?;
        let mut inbound = timeout(HUB_LIMIT, client.session(ReceiverStream::new(queue)))
            .await
            .map_err(|_| SessionError::Silent)??
            .into_inner();
        let slots = Arc::new(Semaphore::new(MAX_SIDE_TASKS));
        let side = Side {
            node: self.node.clone(),
            hub: self.hub.to_owned(),
            identity: identity.cloned(),
            out: out.clone(),
            slots,
        };
        self.current.set(Some(channel));
        self.node.trash.request_sync();
        tracing::info!(hub = self.hub, "connected to the control plane");
        let mut status = tokio::time::interval_at(Instant::now() + STATUS_EVERY, STATUS_EVERY);
        loop {
            tokio::select! {
                received = inbound.message() => match received? {
                    Some(HubMessage { kind: Some(kind) }) => self.handle(kind, &side).await?,
                    Some(HubMessage { kind: None }) => tracing::debug!("a message of a kind that is not known here"),
                    None => return Err(SessionError::Ended),
                },
                _ = changed.changed() => self.send_observations(&out, &mut sent).await?,
                Some(report) = edge.next() => send(&out, agent_message::Kind::EdgeStatus(report)).await?,
                _ = storage.changed() => for report in self.node.storage.unsent(&mut sent_reports) {
                    send(&out, agent_message::Kind::StorageReport(report)).await?;
                },
                _ = worked.changed() => self.send_results(&out, &mut sent_results).await?,
                Ok(()) = host_network.changed() => send(&out, agent_message::Kind::Status(self.node.status())).await?,
                _ = status.tick() => send(&out, agent_message::Kind::Status(self.node.status())).await?,
            }
        }
    }

    /// Queues the `Hello` message, followed by the inventory of this node's VMs.
    async fn greet(
        &self,
        out: &mpsc::Sender<AgentMessage>,
        sent: &mut BTreeMap<MachineId, (u64, u64)>,
    ) -> Result<(), SessionError> {
        let hello = Hello {
            node: self.node.config.node.to_string(),
            boot_id: host_boot_id(),
            incarnation: self.incarnation.to_owned(),
            agent_version: hearth_service::version().to_owned(),
            protocol_min: PROTOCOL,
            protocol_max: PROTOCOL,
            status: Some(self.node.status()),
            features: FEATURES
                .iter()
                .copied()
                .chain(
                    WHERE_ROUTED
                        .into_iter()
                        .filter(|_| self.node.network.has_firewall()),
                )
                .chain(self.node.network.edge().map(|_| plasmavmc_client::edge::FEATURE))
                .chain(
                    self.node
                        .network
                        .edge()
                        .map(|_| plasmavmc_client::edge::NODE_ADDRESS_FEATURE),
                )
                .chain(
                    self.node
                        .network
                        .has_firewall()
                        .then_some(plasmavmc_client::nics::BRIDGED_FEATURE),
                )
                .chain(self.node.network.has_ipv6().then_some("ipv6"))
                .chain(self.node.network.can_isolate().then_some("isolated_guests"))
                .chain(plasmavmc_hypervisor::kvm::firmware::host_features())
                .map(str::to_owned)
                .collect(),
        };
        send(out, agent_message::Kind::Hello(hello)).await?;
        self.wait_for_owners().await;
        let observed = self.node.observations.all();
        sent.extend(observed.iter().map(|(id, o)| (id.clone(), (o.epoch, o.seq))));
        let inventory = Inventory {
            vms: observed.into_values().collect(),
            orphans: self.node.orphans(),
        };
        send(out, agent_message::Kind::Inventory(inventory)).await
    }

    /// Waits until every VM's task has published an observation. Right after the agent starts, the inventory
    /// would otherwise be incomplete.
    async fn wait_for_owners(&self) {
        let mut changed = self.node.observations.subscribe();
        let all_seen = async {
            loop {
                let seen = self.node.observations.all();
                if self.node.vms.ids().iter().all(|id| seen.contains_key(id))
                    || changed.changed().await.is_err()
                {
                    break;
                }
            }
        };
        if timeout(OWNERS_LIMIT, all_seen).await.is_err() {
            tracing::warn!("sending the inventory before all VMs were inspected");
        }
    }

    /// Sends the observations that have changed. `sent` holds the epoch and sequence number last sent for
    /// each VM.
    async fn send_observations(
        &self,
        out: &mpsc::Sender<AgentMessage>,
        sent: &mut BTreeMap<MachineId, (u64, u64)>,
    ) -> Result<(), SessionError> {
        let latest = self.node.observations.all();
        sent.retain(|id, _| latest.contains_key(id));
        for (id, observed) in latest {
            let number = (observed.epoch, observed.seq);
            if sent.insert(id, number) != Some(number) {
                send(out, agent_message::Kind::Observed(observed)).await?;
            }
        }
        Ok(())
    }

    async fn send_results(
        &self,
        out: &mpsc::Sender<AgentMessage>,
        sent: &mut BTreeMap<String, VolumeWorkResult>,
    ) -> Result<(), SessionError> {
        let latest = self.volumes.results();
        sent.retain(|id, _| latest.contains_key(id));
        for (id, result) in latest {
            if sent.get(&id) != Some(&result) {
                sent.insert(id, result.clone());
                send(out, agent_message::Kind::VolumeResult(result)).await?;
            }
        }
        Ok(())
    }

    async fn handle(&self, kind: hub_message::Kind, side: &Side) -> Result<(), SessionError> {
        match kind {
            hub_message::Kind::Welcome(welcome) if welcome.protocol != PROTOCOL => {
                return Err(SessionError::Protocol(welcome.protocol));
            }
            hub_message::Kind::Welcome(welcome) => tracing::debug!(server = welcome.server, "welcomed"),
            hub_message::Kind::FullSync(sync) => {
                let assigned: BTreeSet<&str> = sync.assignments.iter().map(|a| a.vm_id.as_str()).collect();
                let strangers: Vec<MachineId> = self
                    .node
                    .observations
                    .all()
                    .into_keys()
                    .filter(|id| !assigned.contains(id.as_str()))
                    .collect();
                strangers.iter().for_each(|id| self.node.unassigned(id));
                self.assign(sync.assignments);
                self.node
                    .session
                    .has_synced
                    .store(true, std::sync::atomic::Ordering::Relaxed);
                send(&side.out, agent_message::Kind::AckRevision(sync.revision)).await?;
            }
            hub_message::Kind::Delta(delta) => {
                self.assign(delta.upserts);
                for id in delta.removed_vm_ids {
                    if let Ok(id) = MachineId::try_from(id) {
                        self.node.unassigned(&id);
                    }
                }
                send(&side.out, agent_message::Kind::AckRevision(delta.revision)).await?;
            }
            hub_message::Kind::Action(action) => self.spawn_side(side, "action", |side| act(side, action)),
            hub_message::Kind::GuestCall(call) => crate::guest::serve(self.node, self.current, call),
            hub_message::Kind::EdgePlan(plan) => {
                if let Some(edge) = self.node.network.edge() {
                    edge.set_plan(plan).await;
                }
            }
            hub_message::Kind::SyncTrash(_) => self.node.trash.request_sync(),
            hub_message::Kind::StoragePlan(plan) => crate::storage::apply(self.node, plan),
            hub_message::Kind::VolumeWork(work) => self.volumes.apply(work),
            hub_message::Kind::Firewall(told) => {
                if let Err(error) = self.node.network.firewall(told).await {
                    tracing::warn!(error = %chain(&error), "cannot apply all security groups; retrying");
                }
            }
            hub_message::Kind::HostNetworks(wanted) => {
                if let Err(error) = self.node.network.set_host_networks(wanted).await {
                    tracing::warn!(error = %chain(&error), "cannot apply the bridged networks or the overlay; retrying");
                }
            }
            hub_message::Kind::OpenTransfer(id) => {
                self.spawn_side(side, "disk transfer", |side| transfer(side, id))
            }
            hub_message::Kind::OpenConsole(open) => {
                self.spawn_side(side, "console viewer", |side| view(side, open));
            }
        }
        Ok(())
    }

    fn assign(&self, assignments: Vec<Assignment>) {
        for assignment in assignments {
            let vm = assignment.vm_id.clone();
            if let Err(refused) = supervisor::assign(self.node, assignment) {
                tracing::warn!(vm, reason = %chain(&refused), "assignment rejected");
            }
        }
    }

    /// Spawns a task for one of the hub's requests, or drops the request if too many are in progress.
    fn spawn_side<F>(&self, side: &Side, name: &'static str, work: impl FnOnce(Side) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Ok(slot) = side.slots.clone().try_acquire_owned() else {
            tracing::warn!(name, "too many concurrent requests; the control plane will retry");
            return;
        };
        let work = work(side.clone());
        let stopping = self.node.tasks.clone();
        self.node.tasks.spawn(name, Kind::Background, async move {
            let _slot = slot;
            tokio::select! {
                () = work => {}
                () = stopping.stopping() => {}
            }
            Ok(())
        });
    }
}

async fn send(out: &mpsc::Sender<AgentMessage>, kind: agent_message::Kind) -> Result<(), SessionError> {
    match timeout(HUB_LIMIT, out.send(message(kind))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(SessionError::Ended),
        Err(_) => Err(SessionError::Silent),
    }
}

async fn act(side: Side, action: Action) {
    let outcome = match action.kind {
        Some(action::Kind::Reset(_)) => {
            side.node
                .vms
                .reset_once(&action.action_id, &action.vm_id, action.epoch)
                .await
        }
        None => Err("this agent does not support that action".to_owned()),
    };
    let ok = outcome.is_ok();
    let result = ActionResult {
        action_id: action.action_id,
        ok,
        error: outcome.err().unwrap_or_default(),
    };
    if let Err(error) = send(&side.out, agent_message::Kind::ActionResult(result)).await {
        tracing::debug!(%error, "the result of an action was not delivered; the hub will ask again");
    }
}

/// Makes a call on a separate connection, so that its traffic cannot congest the session. Retries until the
/// call reaches the server that expects it.
async fn attach<T, F>(side: &Side, call: impl Fn(Channel) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let mut attempts = 1;
    loop {
        let channel = dial(&side.hub, side.identity.as_ref())
            .map_err(|error| Status::unavailable(error.to_string()))?;
        match call(channel).await {
            Err(status) if status.code() == tonic::Code::NotFound && attempts < MAX_ATTACH_ATTEMPTS => {
                attempts += 1
            }
            result => return result,
        }
    }
}

async fn transfer(side: Side, id: String) {
    if let Err(status) = attach(&side, |channel| {
        Box::pin(crate::transfer::serve(&side.node, channel, id.clone()))
    })
    .await
    {
        tracing::warn!(%status, "the control plane refused a disk transfer");
    }
}

/// Relays a serial console or a tunnel between the hub and the guest, until either side closes it.
async fn view(side: Side, open: OpenConsole) {
    let chunk = |data: Bytes, error: String| ConsoleChunk {
        console_id: open.console_id.clone(),
        data: data.into(),
        error,
    };
    let viewer = open.tunnel.is_none().then(|| side.node.vms.console(&open.vm_id));
    let first = match &viewer {
        Some(Ok(viewer)) => chunk(viewer.history.clone(), String::new()),
        Some(Err(error)) => chunk(Bytes::new(), error.to_string()),
        None => chunk(Bytes::new(), String::new()),
    };
    let attached = attach(&side, |channel| async {
        let mut client = AgentHubClient::new(channel);
        let (out, queue) = mpsc::channel(CONSOLE_QUEUE);
        // The queue is still empty, so this does not block.
        let _ = out.send(first.clone()).await;
        let response = timeout(HUB_LIMIT, client.console_attach(ReceiverStream::new(queue))).await;
        let inbound = response
            .map_err(|_| Status::deadline_exceeded("no response"))??
            .into_inner();
        Ok((client, out, inbound))
    });
    let (_client, out, mut inbound) = match attached.await {
        Ok(stream) => stream,
        Err(status) => return tracing::warn!(%status, "the control plane refused a console"),
    };
    if let Some(tunnel) = &open.tunnel {
        if let Err(why) = crate::tunnel::serve(&side.node, out, inbound, &open, tunnel).await {
            tracing::info!(vm = open.vm_id, why, "VNC or backup stream interrupted");
        }
        return;
    }
    let Some(Ok(mut viewer)) = viewer else { return };
    let to_hub = async {
        loop {
            let data = match viewer.output.recv().await {
                Ok(data) => data,
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    Bytes::from_static(b"\r\n[output skipped: this client is too slow]\r\n")
                }
                Err(broadcast::error::RecvError::Closed) => {
                    let _ = out
                        .send(chunk(Bytes::new(), "the VM has stopped".to_owned()))
                        .await;
                    break;
                }
            };
            if out.send(chunk(data, String::new())).await.is_err() {
                break;
            }
        }
    };
    let to_guest = async {
        while let Ok(Some(chunk)) = inbound.message().await {
            if !chunk.error.is_empty() || viewer.input.send(Bytes::from(chunk.data)).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = to_hub => {}
        () = to_guest => {}
    }
}
