//! A simulated node agent. It speaks the real protocol over mutual TLS and keeps its guests in memory.
//!
//! The hub is the server's endpoint for agents. It sends assignments, each the desired state of one VM. An
//! assignment's generation counts the VM's changes, and its epoch counts the VM's placements on a node.
//!
//! The agent answers with `Observed` reports. In the protocol, a field named `trouble` holds an error
//! message.
//!
//! A migration's source hands a guest over by sending all of its state. The guest then stays paused on the
//! source until the server has decided the outcome.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{
    ActionResult, AgentMessage, Assignment, ConsoleChunk, FetchImageRequest, Hello, HostNetworkStatus,
    HostNetworks, HubMessage, Inventory, Meter, NodeStatus, Observed, OpenConsole,
    Passage as MigrationProgress, Power, RunningConfig, SecurityGroup, VmState, Volume, VolumeSeen,
    VolumeTask, VolumeWorkResult, agent_message, hub_message,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::harness::Cluster;

/// A simulated guest.
#[derive(Clone, Debug)]
pub(crate) struct Guest {
    pub(crate) assignment: Assignment,
    pub(crate) state: VmState,
    /// Number of times that the guest was started.
    pub(crate) starts: u32,
    /// Number of times that the guest was reset.
    pub(crate) resets: u64,
    pub(crate) paused: bool,
    /// Volumes that were detached but that the guest has not released.
    pub(crate) unreleased_volumes: Vec<Volume>,
    pub(crate) migration_state: GuestMigrationState,
    /// The configuration that the guest is running with. Only vCPUs, the disk size and `movable` (whether the
    /// VM may be restarted on another node) change without a restart.
    running_config: RunningConfig,
    /// The generation at which the guest last booted.
    boot_generation: u64,
    /// The node's migration behaviour when the latest assignment was applied.
    migration_behavior: MigrationBehavior,
}

/// The state of a guest's migration, as seen by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GuestMigrationState {
    /// The guest is on this node and has not been handed over.
    Local,
    /// The guest is being received in the migration with this epoch, and is paused.
    Incoming(u64),
    /// The guest was handed over in the migration with this epoch, and is paused.
    HandedOver(u64),
}

/// Agent state that survives reconnects. Tests inspect it, and change it to inject faults.
#[derive(Debug, Default)]
pub(crate) struct SimAgentState {
    pub(crate) guests: BTreeMap<String, Guest>,
    /// The kind of every message received from the hub, in order.
    pub(crate) received_messages: Vec<&'static str>,
    /// The error message with which a hub last refused a session.
    pub(crate) session_error: Option<String>,
    /// Sizes of the volume files that this node has created, by volume id.
    pub(crate) volume_files: BTreeMap<String, u64>,
    /// If set, guests do not release volumes that are being detached.
    pub(crate) refuses_detach: bool,
    /// If set, guests do not shut down: they stay in this state until they are powered off by force.
    pub(crate) hung_shutdown: Option<VmState>,
    pub(crate) migration_behavior: MigrationBehavior,
    /// If set, volume tasks are queued until [`SimAgent::run_deferred_tasks`] is called.
    pub(crate) defers_volume_tasks: bool,
    deferred_tasks: Vec<VolumeTask>,
    /// The source id of each volume that was created as a copy, by volume id.
    pub(crate) copy_sources: BTreeMap<String, String>,
    /// Disk contents, which exports read and imports write.
    pub(crate) disks: crate::agent_disks::Disks,
    /// The contents of the disks at each checkpoint. If set, backups are incremental.
    pub(crate) checkpoints: Option<BTreeMap<String, crate::agent_disks::Disks>>,
    /// If set, the node fails to download an image with this error.
    pub(crate) image_fetch_error: Option<String>,
    /// Files in the guests, by path.
    pub(crate) guest_files: BTreeMap<String, Vec<u8>>,
    /// The security groups that the node has received, by id.
    pub(crate) firewall: BTreeMap<String, SecurityGroup>,
    /// The host network status that the node reports. `None` simulates an older agent, which reports none.
    pub(crate) network: Option<HostNetworkStatus>,
    /// The bridged networks and overlay configuration that the node last received.
    pub(crate) host_networks: Option<HostNetworks>,
    /// Another node that tries to respond to the hub's requests before this node does.
    pub(crate) impostor: Option<crate::node_access::Impostor>,
    session: Option<Session>,
    /// The stream on which the results of deferred volume tasks are sent.
    deferred_result_sender: Option<mpsc::Sender<AgentMessage>>,
}

/// The agent's current session with a hub.
#[derive(Clone, Debug)]
struct Session {
    /// The status with which the node registered.
    status: NodeStatus,
    to_hub: mpsc::Sender<AgentMessage>,
}

/// How a node responds to incoming and outgoing migrations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MigrationBehavior {
    /// The node carries out the migration.
    #[default]
    Succeed,
    /// The node makes no progress and reports no error.
    Stall,
    /// The node reports that the migration failed.
    Fail,
}

/// Handle of a running simulated agent. Dropping it stops the agent.
pub(crate) struct SimAgent {
    pub(crate) node: String,
    pub(crate) state: Arc<Mutex<SimAgentState>>,
    tasks: Tasks,
    /// The sequence number of the latest `Observed` report. It keeps rising across reconnects.
    seq: Arc<AtomicU64>,
    /// The lease of the node's session key, which tells the server that the node is up.
    session_lease: i64,
    store: chainfire_client::Client,
}

impl Drop for SimAgent {
    fn drop(&mut self) {
        self.tasks.stop("the test is over");
    }
}

/// The features that every supported agent advertises and that the server checks.
const BASE_FEATURES: [&str; 2] = ["trash", "snapshots"];

/// The capacity and features of a simulated node.
#[derive(Clone, Copy)]
pub(crate) struct NodeProfile {
    pub(crate) vcpus: u32,
    pub(crate) memory_mib: u64,
    pub(crate) network_mode: &'static str,
    pub(crate) features: &'static [&'static str],
    /// False for an agent that is too old to be supported. Such an agent lacks `BASE_FEATURES`.
    pub(crate) is_supported: bool,
}

/// A node without optional features.
pub(crate) const SMALL: NodeProfile = NodeProfile {
    vcpus: 8,
    memory_mib: 4096,
    network_mode: "routed",
    features: &[],
    is_supported: true,
};

/// A node that enforces security groups.
pub(crate) const WITH_SECURITY_GROUPS: NodeProfile = NodeProfile {
    features: &["security_groups"],
    ..SMALL
};

/// A node that supports security groups and private networks.
pub(crate) const NETWORKED: NodeProfile = NodeProfile {
    vcpus: 16,
    features: &["security_groups", "networks"],
    ..SMALL
};

/// A node that supports volumes.
pub(crate) const WITH_VOLUMES: NodeProfile = NodeProfile {
    features: &["volumes"],
    ..SMALL
};

/// A node for live migration tests.
pub(crate) const WITH_MIGRATION: NodeProfile = WITH_VOLUMES;

/// The usage that every guest reports. Its final report, after deletion, adds one second of CPU time.
const METER: Meter = Meter {
    // The start time of the guest's process, in Unix milliseconds.
    run: 1_700_000_000_000,
    cpu_ms: 5000,
    received_bytes: 70,
    sent_bytes: 30,
};

/// One connection from the agent to a hub.
struct HubConnection {
    hub: Channel,
    state: Arc<Mutex<SimAgentState>>,
    seq: Arc<AtomicU64>,
    tasks: Tasks,
    to_hub: mpsc::Sender<AgentMessage>,
    features: Vec<String>,
}

impl SimAgent {
    /// Writes the node's session key and starts an agent that connects to `hubs` round-robin, reconnecting
    /// whenever a session ends.
    pub(crate) async fn start(
        cluster: &Cluster,
        node: &str,
        hubs: Vec<String>,
        profile: NodeProfile,
    ) -> Self {
        Self::start_with(cluster, node, hubs, profile, Arc::default()).await
    }

    /// Like [`Self::start`], but with existing state, such as the guests of a previous agent.
    pub(crate) async fn start_with(
        cluster: &Cluster,
        node: &str,
        hubs: Vec<String>,
        profile: NodeProfile,
        agent_state: Arc<Mutex<SimAgentState>>,
    ) -> Self {
        // The lease is never renewed, so it must outlast the longest test.
        let lease = cluster.store.lease_grant(3600).await.unwrap();
        let session_key = format!("/plasmavmc/v1/sessions/{node}");
        cluster
            .store
            .put_with_lease(&session_key, "{}", lease.id())
            .await
            .unwrap();
        let agent = Self {
            node: node.to_owned(),
            state: agent_state,
            tasks: Tasks::new(),
            seq: Arc::default(),
            session_lease: lease.id(),
            store: cluster.store.clone(),
        };
        agent.spawn_connect_loop(cluster.identity(&format!("node/{node}")), hubs, profile);
        agent
    }

    fn spawn_connect_loop(&self, identity: Identity, hubs: Vec<String>, profile: NodeProfile) {
        let agent_state = self.state.clone();
        let seq = self.seq.clone();
        let tasks = self.tasks.clone();
        let node = self.node.clone();
        let loop_tasks = self.tasks.clone();
        self.tasks.spawn("simulated agent", Kind::Background, async move {
            let connect_loop = async {
                for hub in hubs.iter().cycle() {
                    let hub = channel(hub, Some(&identity), &ChannelOptions::default()).unwrap();
                    let (to_hub, messages) = mpsc::channel(256);
                    let mut features = profile.features.to_vec();
                    if profile.is_supported {
                        features.extend(BASE_FEATURES);
                    }
                    let connection = HubConnection {
                        hub,
                        state: agent_state.clone(),
                        seq: seq.clone(),
                        tasks: tasks.clone(),
                        to_hub,
                        features: features.into_iter().map(str::to_owned).collect(),
                    };
                    // A hub refuses a session with `InvalidArgument`. Other errors are broken connections.
                    if let Err(status) = connection.run_session(&node, profile, messages).await
                        && status.code() == tonic::Code::InvalidArgument
                    {
                        agent_state.lock().unwrap().session_error = Some(status.message().to_owned());
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            tokio::select! {
                () = connect_loop => {}
                () = loop_tasks.stopping() => {}
            }
            Ok(())
        });
    }

    /// Stops the agent and revokes its session lease. Its guests keep running.
    pub(crate) async fn kill(&self) {
        self.tasks.stop("the test kills the agent");
        self.store.lease_revoke(self.session_lease).await.unwrap();
    }

    /// Stops the agent but leaves the node's session key in the store.
    pub(crate) async fn disconnect(&self) {
        self.tasks.stop("the test disconnects the agent");
        assert!(self.tasks.finished(crate::harness::WAIT_TIMEOUT).await);
    }

    /// Reports an error for the first deferred volume task, which stays deferred. Returns `None` if there is
    /// no such task or the session has ended, so that it can be polled with `wait_until`.
    pub(crate) async fn fail_deferred_task(&self, error: &str) -> Option<()> {
        let (task, to_hub) = {
            let agent_state = self.state.lock().unwrap();
            (
                agent_state.deferred_tasks.first()?.clone(),
                agent_state.deferred_result_sender.clone()?,
            )
        };
        // Run the task on a throwaway state, only to obtain a result that identifies the task.
        let success = run_volume_task(&mut SimAgentState::default(), &task);
        let result = VolumeWorkResult {
            trouble: error.to_owned(),
            size_bytes: 0,
            ..success
        };
        let kind = Some(agent_message::Kind::VolumeResult(result));
        to_hub.send(AgentMessage { kind }).await.ok()
    }

    /// Runs the deferred volume tasks, reports their results, and stops deferring.
    pub(crate) async fn run_deferred_tasks(&self) {
        let (results, to_hub) = {
            let mut agent_state = self.state.lock().unwrap();
            agent_state.defers_volume_tasks = false;
            let deferred = std::mem::take(&mut agent_state.deferred_tasks);
            let results: Vec<_> = deferred
                .iter()
                .map(|task| run_volume_task(&mut agent_state, task))
                .collect();
            (results, agent_state.deferred_result_sender.clone())
        };
        for result in results {
            let kind = Some(agent_message::Kind::VolumeResult(result));
            to_hub
                .as_ref()
                .unwrap()
                .send(AgentMessage { kind })
                .await
                .unwrap();
        }
    }

    /// Applies `change` to the node's host network status and sends the new status to the hub.
    pub(crate) async fn report_network(&self, change: impl FnOnce(&mut HostNetworkStatus)) {
        crate::harness::wait_until("the node has a session", async || {
            self.state.lock().unwrap().session.is_some().then_some(())
        })
        .await;
        let (status, to_hub) = {
            let mut agent_state = self.state.lock().unwrap();
            change(agent_state.network.as_mut().unwrap());
            let Session { mut status, to_hub } = agent_state.session.clone().unwrap();
            status.network.clone_from(&agent_state.network);
            (status, to_hub)
        };
        let kind = Some(agent_message::Kind::Status(status));
        to_hub.send(AgentMessage { kind }).await.unwrap();
    }

    pub(crate) fn guests(&self) -> Vec<Guest> {
        self.state.lock().unwrap().guests.values().cloned().collect()
    }
}

impl HubConnection {
    /// Registers with the hub, sends the inventory, and handles the hub's messages until the stream ends.
    /// `messages` is the receiving end of `self.to_hub`.
    async fn run_session(
        &self,
        node: &str,
        profile: NodeProfile,
        messages: mpsc::Receiver<AgentMessage>,
    ) -> Result<(), tonic::Status> {
        let status = NodeStatus {
            vcpus: profile.vcpus,
            memory_bytes: profile.memory_mib << 20,
            disk_bytes: 100 << 30,
            network_mode: profile.network_mode.to_owned(),
            accelerator: "tcg".to_owned(),
            accelerator_reason: "simulated".to_owned(),
            labels: [("rack".to_owned(), node.to_owned())].into(),
            architecture: "x86_64".to_owned(),
            storage_classes: if self.has_feature("volumes") {
                vec!["local".to_owned(), "shared".to_owned()]
            } else {
                Vec::new()
            },
            host: crate::platform::host_info(&self.features),
            network: self.state.lock().unwrap().network.clone(),
            ..NodeStatus::default()
        };
        self.state.lock().unwrap().session = Some(Session {
            status: status.clone(),
            to_hub: self.to_hub.clone(),
        });

        // Queue the first two messages. The incarnation identifies one run of the agent process, so every
        // session looks like a restarted agent.
        let incarnation = uuid::Uuid::now_v7().to_string();
        self.send(agent_message::Kind::Hello(Hello {
            node: node.to_owned(),
            boot_id: "boot".to_owned(),
            incarnation,
            agent_version: "sim".to_owned(),
            protocol_min: 1,
            protocol_max: 1,
            status: Some(status),
            features: self.features.clone(),
        }))
        .await;
        let vms: Vec<Observed> = {
            let agent_state = self.state.lock().unwrap();
            agent_state
                .guests
                .values()
                .map(|guest| self.status_report(guest, guest.state))
                .collect()
        };
        self.send(agent_message::Kind::Inventory(Inventory {
            vms,
            orphans: Vec::new(),
        }))
        .await;

        let mut hub = AgentHubClient::new(self.hub.clone());
        let mut from_hub = hub.session(ReceiverStream::new(messages)).await?.into_inner();
        while let Some(message) = from_hub.message().await? {
            self.handle_message(message).await;
        }
        Ok(())
    }

    fn has_feature(&self, name: &str) -> bool {
        self.features.iter().any(|feature| feature == name)
    }

    async fn send(&self, kind: agent_message::Kind) {
        let _ = self.to_hub.send(AgentMessage { kind: Some(kind) }).await;
    }

    /// Builds the status report for `guest` in `state`.
    fn status_report(&self, guest: &Guest, state: VmState) -> Observed {
        let reports_running_config = state == VmState::Running && self.has_feature("vm_update");
        Observed {
            // Like an older agent, report no cause, so that the server must classify the reason text.
            cause: 0,
            vm_id: guest.assignment.vm_id.clone(),
            epoch: guest.assignment.epoch,
            observed_generation: guest.assignment.generation,
            seq: self.seq.fetch_add(1, Ordering::Relaxed) + 1,
            state: state.into(),
            reason: String::new(),
            pid: if state == VmState::Running { 4242 } else { 0 },
            started_at_unix_ms: 1_700_000_000_000,
            accelerator: "tcg".to_owned(),
            paused: guest.paused,
            resets: guest.assignment.resets,
            volumes: volume_reports(guest, state),
            volumes_known: matches!(state, VmState::Running | VmState::Stopped),
            passage: migration_progress(guest),
            platform: match (&guest.assignment.spec, state) {
                (Some(spec), VmState::Running) => crate::platform::running_platform(&self.features, spec),
                _ => None,
            },
            snapshots: crate::snapshots::snapshot_report(&guest.assignment),
            disks: None,
            running: reports_running_config.then(|| guest.running_config.clone()),
            meter: match state {
                VmState::Running | VmState::Stopped => Some(METER),
                VmState::Gone => Some(Meter {
                    cpu_ms: METER.cpu_ms + 1000,
                    ..METER
                }),
                _ => None,
            },
        }
    }

    async fn handle_message(&self, message: HubMessage) {
        let kind = message.kind.unwrap();
        let impostor = self.state.lock().unwrap().impostor.clone();
        if let Some(impostor) = impostor {
            impostor.respond(&kind).await;
        }

        self.state
            .lock()
            .unwrap()
            .received_messages
            .push(message_name(&kind));

        match kind {
            hub_message::Kind::Welcome(_) | hub_message::Kind::SyncTrash(_) => {}
            hub_message::Kind::FeatureLevel(_) => {}
            hub_message::Kind::EdgePlan(_) | hub_message::Kind::StoragePlan(_) => {}
            hub_message::Kind::HostNetworks(networks) => {
                self.state.lock().unwrap().host_networks = Some(networks)
            }
            hub_message::Kind::FullSync(sync) => {
                for assignment in sync.assignments {
                    self.apply(assignment).await;
                }
                self.send(agent_message::Kind::AckRevision(sync.revision)).await;
            }
            hub_message::Kind::Delta(delta) => {
                for assignment in delta.upserts {
                    self.apply(assignment).await;
                }
                for vm in delta.removed_vm_ids {
                    self.state.lock().unwrap().guests.remove(&vm);
                }
            }
            hub_message::Kind::Action(action) => {
                // Every action is treated as a reset.
                let guest_exists = self.reset_guest(&action.vm_id);
                let result = ActionResult {
                    action_id: action.action_id,
                    ok: guest_exists,
                    error: String::new(),
                };
                self.send(agent_message::Kind::ActionResult(result)).await;
            }
            hub_message::Kind::GuestCall(call) => {
                let reply = crate::agent_guest::respond(&mut self.state.lock().unwrap(), call);
                crate::agent_guest::send(self.hub.clone(), reply).await;
            }
            hub_message::Kind::OpenConsole(request) => self.serve_console(request),
            hub_message::Kind::OpenTransfer(id) => {
                let transfer = crate::agent_disks::serve(self.hub.clone(), self.state.clone(), id);
                self.tasks
                    .spawn("simulated transfer", Kind::Background, async move {
                        transfer.await;
                        Ok(())
                    });
            }
            hub_message::Kind::Firewall(update) => {
                let mut agent_state = self.state.lock().unwrap();
                if update.full {
                    agent_state.firewall.clear();
                }
                for id in &update.removed_groups {
                    agent_state.firewall.remove(id);
                }
                let groups = update.groups.into_iter().map(|group| (group.id.clone(), group));
                agent_state.firewall.extend(groups);
            }
            hub_message::Kind::VolumeWork(work) => {
                for task in work.tasks {
                    self.run_or_defer(task).await;
                }
            }
        }
    }

    /// Counts a reset of the guest. Returns whether the guest exists.
    fn reset_guest(&self, vm_id: &str) -> bool {
        let mut agent_state = self.state.lock().unwrap();
        let Some(guest) = agent_state.guests.get_mut(vm_id) else {
            return false;
        };
        guest.resets += 1;
        true
    }

    /// Runs a volume task and reports its result, unless the test has asked to defer such tasks.
    async fn run_or_defer(&self, task: VolumeTask) {
        let result = {
            let mut agent_state = self.state.lock().unwrap();
            if agent_state.defers_volume_tasks {
                agent_state.deferred_tasks.push(task);
                agent_state.deferred_result_sender = Some(self.to_hub.clone());
                return;
            }
            run_volume_task(&mut agent_state, &task)
        };
        self.send(agent_message::Kind::VolumeResult(result)).await;
    }

    /// Stores an assignment in its guest, creating the guest if needed. Returns the state from which the
    /// guest moves on: its current state, `Stopping` if it must reboot, or `Unspecified` if it is new.
    fn store_assignment(&self, assignment: &Assignment) -> VmState {
        let vm = &assignment.vm_id;
        let mut agent_state = self.state.lock().unwrap();
        let new_guest = Guest {
            assignment: assignment.clone(),
            state: VmState::Unspecified,
            starts: 0,
            resets: assignment.resets,
            paused: false,
            unreleased_volumes: Vec::new(),
            migration_state: GuestMigrationState::Local,
            running_config: RunningConfig::default(),
            boot_generation: assignment.generation,
            migration_behavior: MigrationBehavior::Succeed,
        };
        // Reborrow through the lock guard, so that its fields can be borrowed separately.
        let agent_state = &mut *agent_state;
        let guest = agent_state.guests.entry(vm.clone()).or_insert(new_guest);
        guest.migration_state = next_migration_state(guest, assignment, agent_state.migration_behavior);
        guest.migration_behavior = agent_state.migration_behavior;

        // A guest that refuses to detach keeps the volumes that the new assignment no longer lists.
        if agent_state.refuses_detach {
            let attached = data_volumes(&guest.assignment);
            let desired = data_volumes(assignment);
            guest.unreleased_volumes = attached
                .into_iter()
                .filter(|volume| desired.iter().all(|kept| kept.volume_id != volume.volume_id))
                .collect();
        } else {
            guest.unreleased_volumes.clear();
        }

        guest.assignment = assignment.clone();
        // The assignment counts the requested resets. Only a running guest carries them out.
        if guest.state == VmState::Running {
            guest.resets = guest.resets.max(assignment.resets);
        }
        guest.paused = assignment.paused;

        // An assignment requests a reboot by naming a generation that the guest must have booted with.
        let must_reboot = guest.boot_generation < assignment.boot_generation;
        if guest.state == VmState::Running && must_reboot {
            guest.state = VmState::Stopping;
        }
        update_running_config(guest, assignment);
        guest.state
    }

    /// Applies an assignment to its guest and reports each state that the guest passes through.
    async fn apply(&self, assignment: Assignment) {
        let vm = assignment.vm_id.clone();
        let previous_state = self.store_assignment(&assignment);
        let power = Power::try_from(assignment.power).unwrap();
        let hung_state = self.state.lock().unwrap().hung_shutdown;
        let was_running = previous_state == VmState::Running;
        let shutdown_hangs = hung_state.is_some() && power != Power::OffForced;
        let states_to_pass: &[VmState] = if assignment.delete {
            &[VmState::Stopping, VmState::Gone]
        } else if assignment.migrate_in.is_some() {
            &[VmState::Preparing]
        } else if power == Power::On && was_running {
            &[VmState::Running]
        } else if power == Power::On {
            &[VmState::Preparing, VmState::Starting, VmState::Running]
        } else if shutdown_hangs {
            hung_state.as_slice()
        } else if was_running {
            &[VmState::Stopping, VmState::Stopped]
        } else {
            &[VmState::Stopped]
        };

        for state in states_to_pass {
            let report = {
                let mut agent_state = self.state.lock().unwrap();
                let Some(guest) = agent_state.guests.get_mut(&vm) else {
                    return;
                };
                if *state == VmState::Starting {
                    guest.starts += 1;
                }
                guest.state = match guest.migration_state {
                    // An incoming guest is reported as `Preparing`. It is stored as running, so that it is
                    // not booted when the migration completes.
                    GuestMigrationState::Incoming(_) if !assignment.delete => VmState::Running,
                    _ => *state,
                };
                let report = self.status_report(guest, *state);
                if *state == VmState::Gone {
                    agent_state.guests.remove(&vm);
                }
                report
            };
            self.send(agent_message::Kind::Observed(report)).await;
        }
    }

    /// Serves a console that prints a login prompt and echoes its input in upper case. The input `bye` closes
    /// it.
    fn serve_console(&self, open: OpenConsole) {
        let hub = self.hub.clone();
        self.tasks
            .spawn("simulated console", Kind::Background, async move {
                let id = open.console_id;
                let chunk = |data: &[u8]| ConsoleChunk {
                    console_id: id.clone(),
                    data: data.to_vec(),
                    error: String::new(),
                };
                let (to_hub, chunks) = mpsc::channel(8);
                to_hub.send(chunk(b"login: ")).await?;
                let mut hub = AgentHubClient::new(hub);
                let mut input = hub
                    .console_attach(ReceiverStream::new(chunks))
                    .await?
                    .into_inner();
                while let Some(typed) = input.message().await? {
                    if typed.data == b"bye" {
                        break;
                    }
                    to_hub.send(chunk(&typed.data.to_ascii_uppercase())).await?;
                }
                Ok(())
            });
    }
}

/// Returns the name under which a message is recorded in [`SimAgentState::received_messages`].
fn message_name(kind: &hub_message::Kind) -> &'static str {
    match kind {
        hub_message::Kind::Welcome(_) => "welcome",
        hub_message::Kind::FullSync(_) => "full sync",
        hub_message::Kind::Delta(_) => "delta",
        hub_message::Kind::Action(_) => "action",
        hub_message::Kind::OpenTransfer(_) => "open transfer",
        hub_message::Kind::OpenConsole(_) => "open console",
        hub_message::Kind::VolumeWork(_) => "volume work",
        hub_message::Kind::GuestCall(_) => "guest call",
        hub_message::Kind::Firewall(_) => "firewall",
        hub_message::Kind::HostNetworks(_) => "host networks",
        hub_message::Kind::EdgePlan(_) => "edge plan",
        hub_message::Kind::SyncTrash(_) => "sync trash",
        hub_message::Kind::FeatureLevel(_) => "feature level",
        hub_message::Kind::StoragePlan(_) => "storage plan",
    }
}

/// Gives the guest the assignment's configuration. A guest that is not running boots with all of it. A
/// running guest takes only the changes that need no restart, and never loses vCPUs.
fn update_running_config(guest: &mut Guest, assignment: &Assignment) {
    let spec = assignment.spec.clone().unwrap_or_default();
    if guest.state != VmState::Running {
        guest.boot_generation = assignment.generation;
        guest.running_config = RunningConfig {
            boot_indexes: spec.boot_indexes().into_iter().collect(),
            memory_bytes: spec.memory_bytes,
            settings_json: spec.settings_json,
            name: spec.name,
            guest_data_revision: spec.guest_data_revision,
            ..RunningConfig::default()
        };
    }
    guest.running_config.vcpus = guest.running_config.vcpus.max(spec.vcpus);
    guest.running_config.disk_bytes = spec.disk_bytes;
    guest.running_config.movable = spec.movable;
}

/// Returns the volumes that an assignment attaches to its VM, without the boot volume.
fn data_volumes(assignment: &Assignment) -> Vec<Volume> {
    match &assignment.spec {
        Some(spec) => spec.volumes.clone(),
        None => Vec::new(),
    }
}

/// Returns the guest's migration state after `assignment` has been applied.
fn next_migration_state(
    guest: &Guest,
    assignment: &Assignment,
    behavior: MigrationBehavior,
) -> GuestMigrationState {
    if assignment.delete {
        return GuestMigrationState::Local;
    }

    // A guest that was handed over stays paused until its migration is completed or aborted.
    if let GuestMigrationState::HandedOver(migration_epoch) = guest.migration_state {
        let last_aborted_epoch = assignment.spent_epoch;
        let is_completed = assignment.epoch >= migration_epoch;
        let is_aborted = last_aborted_epoch >= migration_epoch;
        if !is_completed && !is_aborted {
            return GuestMigrationState::HandedOver(migration_epoch);
        }
    }
    if assignment.migrate_in.is_some() {
        return GuestMigrationState::Incoming(assignment.epoch);
    }
    let Some(outgoing) = &assignment.migrate_out else {
        return GuestMigrationState::Local;
    };

    // An outgoing migration has no address until its target is ready to receive the guest.
    let is_target_ready = !outgoing.address.is_empty();
    let is_guest_ready = outgoing.offline || guest.state == VmState::Running;
    if is_target_ready && is_guest_ready && behavior == MigrationBehavior::Succeed {
        GuestMigrationState::HandedOver(outgoing.epoch)
    } else {
        GuestMigrationState::Local
    }
}

/// Builds the migration progress report for `guest`, if there is anything to report.
fn migration_progress(guest: &Guest) -> Option<MigrationProgress> {
    let assignment = &guest.assignment;
    // In the protocol, an empty string means that there is no error, or no address.
    let error = if guest.migration_behavior == MigrationBehavior::Fail {
        "simulated migration failure"
    } else {
        ""
    };
    // A stalled target never says where it listens, so the source cannot begin.
    let listen_address = if guest.migration_behavior == MigrationBehavior::Stall {
        ""
    } else {
        "192.0.2.7:4000"
    };
    match guest.migration_state {
        GuestMigrationState::Incoming(epoch) => Some(MigrationProgress {
            epoch,
            arriving: true,
            address: listen_address.to_owned(),
            trouble: error.to_owned(),
            ..MigrationProgress::default()
        }),
        GuestMigrationState::HandedOver(epoch) => Some(MigrationProgress {
            epoch,
            handed_over: true,
            // How long the guest has been paused.
            stood_ms: 90,
            copied_volumes: assignment
                .migrate_out
                .as_ref()
                .map_or(0, |out| u32::try_from(out.volumes.len()).unwrap()),
            ..MigrationProgress::default()
        }),
        // Before the handover, a source reports only a failure.
        GuestMigrationState::Local if guest.migration_behavior != MigrationBehavior::Fail => None,
        GuestMigrationState::Local => assignment.migrate_out.as_ref().map(|out| MigrationProgress {
            epoch: out.epoch,
            trouble: error.to_owned(),
            ..MigrationProgress::default()
        }),
    }
}

/// Reports the volumes that a running guest has open, including those that it refused to release.
fn volume_reports(guest: &Guest, state: VmState) -> Vec<VolumeSeen> {
    if state != VmState::Running {
        return Vec::new();
    }
    let report = |volume: &Volume| VolumeSeen {
        volume_id: volume.volume_id.clone(),
        epoch: volume.epoch,
        plugged: true,
        size_bytes: volume.size_bytes,
        ..VolumeSeen::default()
    };
    let desired = guest
        .assignment
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().chain(&spec.boot_volume));
    let unreleased = guest.unreleased_volumes.iter().map(|volume| VolumeSeen {
        kept: true,
        trouble: "it is mounted".to_owned(),
        ..report(volume)
    });
    desired.map(report).chain(unreleased).collect()
}

/// Creates, grows or deletes a volume's simulated file.
fn run_volume_task(agent_state: &mut SimAgentState, task: &VolumeTask) -> VolumeWorkResult {
    let volume = task.volume.clone().unwrap();
    if !volume.source_id.is_empty() {
        agent_state
            .copy_sources
            .insert(volume.volume_id.clone(), volume.source_id.clone());
    }
    let files = &mut agent_state.volume_files;
    if task.delete {
        files.remove(&volume.volume_id);
    } else {
        let file_size = files.entry(volume.volume_id.clone()).or_default();
        *file_size = volume.size_bytes.max(*file_size);
    }
    VolumeWorkResult {
        size_bytes: files.get(&volume.volume_id).copied().unwrap_or(0),
        volume_id: volume.volume_id,
        epoch: volume.epoch,
        generation: task.generation,
        gone: task.delete,
        trouble: String::new(),
    }
}

/// Downloads an image from the hub, starting at `offset`, as an agent does.
pub(crate) async fn fetch_image(
    identity: &Identity,
    hub: &str,
    sha256: &str,
    offset: u64,
) -> Result<Vec<u8>, tonic::Status> {
    let hub = channel(hub, Some(identity), &ChannelOptions::default()).unwrap();
    let request = FetchImageRequest {
        sha256: sha256.to_owned(),
        offset,
    };
    let mut chunks = AgentHubClient::new(hub).fetch_image(request).await?.into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        bytes.extend(chunk.data);
    }
    Ok(bytes)
}
