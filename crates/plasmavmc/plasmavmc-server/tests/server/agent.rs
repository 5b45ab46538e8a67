//! A simulated node agent. It speaks the real protocol over mutual TLS and keeps its guests in memory.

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
    HostNetworks, HubMessage, Inventory, Meter, NodeStatus, Observed, OpenConsole, Passage, Power,
    RunningConfig, SecurityGroup, VmState, Volume, VolumeSeen, VolumeTask, VolumeWorkResult, agent_message,
    hub_message,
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
    pub(crate) resets: u64,
    pub(crate) paused: bool,
    /// Volumes that were detached but that the guest has not released.
    pub(crate) kept: Vec<Volume>,
    pub(crate) way: Way,
    /// The configuration that the guest is running with. Only vCPUs, the disk size and `movable` change
    /// without a restart.
    running: RunningConfig,
    /// The generation at which the guest last booted.
    booted: u64,
    /// The node's migration behaviour when the latest assignment was applied.
    mood: Mood,
}

/// The state of a guest's migration, as seen by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// The guest is on this node and has not been handed over.
    Here,
    /// The guest is being received in the migration with this epoch, and is paused.
    Coming(u64),
    /// The guest was handed over in the migration with this epoch, and is paused.
    Handed(u64),
}

/// Agent state that survives reconnects. Tests inspect it, and change it to inject faults.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    pub(crate) guests: BTreeMap<String, Guest>,
    /// The kind of every message received from the hub, in order.
    pub(crate) heard: Vec<&'static str>,
    /// The error message with which a hub last refused a session.
    pub(crate) refusal: Option<String>,
    /// Sizes of the volume files that this node has created, by volume id.
    pub(crate) files: BTreeMap<String, u64>,
    /// If set, guests do not release volumes that are being detached.
    pub(crate) clinging: bool,
    /// Guests stay in this state after a shutdown request, until it is forced.
    pub(crate) hung_shutdown: Option<VmState>,
    pub(crate) mood: Mood,
    /// If set, volume tasks are queued until [`SimAgent::work_now`] is called.
    pub(crate) lazy: bool,
    waiting: Vec<VolumeTask>,
    /// The source id of each volume that was created as a copy, by volume id.
    pub(crate) copied: BTreeMap<String, String>,
    /// Disk contents, which exports read and imports write.
    pub(crate) disks: crate::agent_disks::Disks,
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
    /// The current session's status and stream.
    session: Option<(NodeStatus, mpsc::Sender<AgentMessage>)>,
    /// The stream on which the results of deferred volume tasks are sent.
    late: Option<mpsc::Sender<AgentMessage>>,
}

/// How a node responds to incoming and outgoing migrations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mood {
    /// The node carries out the migration.
    #[default]
    Willing,
    /// The node makes no progress and reports no error.
    Silent,
    /// The node reports that the migration failed.
    Clumsy,
}

/// Handle of a running simulated agent. Dropping it stops the agent.
pub(crate) struct SimAgent {
    pub(crate) node: String,
    pub(crate) memory: Arc<Mutex<Memory>>,
    tasks: Tasks,
    seq: Arc<AtomicU64>,
    lease: i64,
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
pub(crate) struct Size {
    pub(crate) vcpus: u32,
    pub(crate) memory_mib: u64,
    pub(crate) network: &'static str,
    pub(crate) features: &'static [&'static str],
    /// False for an agent of a release before 42771329.
    pub(crate) is_supported: bool,
}

pub(crate) const SMALL: Size = Size {
    vcpus: 8,
    memory_mib: 4096,
    network: "routed",
    features: &[],
    is_supported: true,
};

/// A node that enforces security groups.
pub(crate) const GUARDS: Size = Size {
    features: &["security_groups"],
    ..SMALL
};

/// A node that supports security groups and private networks.
pub(crate) const NETWORKED: Size = Size {
    vcpus: 16,
    features: &["security_groups", "networks"],
    ..SMALL
};

/// A node that supports volumes.
pub(crate) const KEEPS: Size = Size {
    features: &["volumes"],
    ..SMALL
};

/// A node for live migration tests.
pub(crate) const MOVES: Size = KEEPS;

/// The usage that every guest reports. Its final report, after deletion, adds one second of CPU time.
const METER: Meter = Meter {
    run: 1_700_000_000_000,
    cpu_ms: 5000,
    received_bytes: 70,
    sent_bytes: 30,
};

/// One connection from the agent to a hub.
struct Talk {
    hub: Channel,
    memory: Arc<Mutex<Memory>>,
    seq: Arc<AtomicU64>,
    tasks: Tasks,
    to_hub: mpsc::Sender<AgentMessage>,
    features: Vec<String>,
}

impl SimAgent {
    /// Writes the node's session key and starts an agent that connects to `hubs` round-robin, reconnecting
    /// whenever a session ends.
    pub(crate) async fn start(cluster: &Cluster, node: &str, hubs: Vec<String>, size: Size) -> Self {
        Self::start_with(cluster, node, hubs, size, Arc::default()).await
    }

    /// Like [`Self::start`], but with existing state, such as the guests of a previous agent.
    pub(crate) async fn start_with(
        cluster: &Cluster,
        node: &str,
        hubs: Vec<String>,
        size: Size,
        memory: Arc<Mutex<Memory>>,
    ) -> Self {
        // The lease is never renewed, so it must outlast the longest test.
        let lease = cluster.store.lease_grant(3600).await.unwrap();
        let session = format!("/plasmavmc/v1/sessions/{node}");
        cluster
            .store
            .put_with_lease(&session, "{}", lease.id())
            .await
            .unwrap();
        let agent = Self {
            node: node.to_owned(),
            memory,
            tasks: Tasks::new(),
            seq: Arc::default(),
            lease: lease.id(),
            store: cluster.store.clone(),
        };
        agent.dial(cluster.identity(&format!("node/{node}")), hubs, size);
        agent
    }

    fn dial(&self, identity: Identity, hubs: Vec<String>, size: Size) {
        let memory = self.memory.clone();
        let seq = self.seq.clone();
        let tasks = self.tasks.clone();
        let node = self.node.clone();
        let stop = self.tasks.clone();
        self.tasks.spawn("simulated agent", Kind::Background, async move {
            let again = async {
                for hub in hubs.iter().cycle() {
                    let hub = channel(hub, Some(&identity), &ChannelOptions::default()).unwrap();
                    let (to_hub, messages) = mpsc::channel(256);
                    let talk = Talk {
                        hub,
                        memory: memory.clone(),
                        seq: seq.clone(),
                        tasks: tasks.clone(),
                        to_hub,
                        features: (size.features.iter().copied())
                            .chain(BASE_FEATURES.into_iter().filter(|_| size.is_supported))
                            .map(str::to_owned)
                            .collect(),
                    };
                    if let Err(status) = talk.session(&node, size, messages).await
                        && status.code() == tonic::Code::InvalidArgument
                    {
                        memory.lock().unwrap().refusal = Some(status.message().to_owned());
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            tokio::select! {
                () = again => {}
                () = stop.stopping() => {}
            }
            Ok(())
        });
    }

    /// Stops the agent and revokes its session lease. Its guests keep running.
    pub(crate) async fn die(&self) {
        self.tasks.stop("the test kills the agent");
        self.store.lease_revoke(self.lease).await.unwrap();
    }

    /// Stops the agent but leaves the node's session key in the store.
    pub(crate) async fn hang_up(&self) {
        self.tasks.stop("the test hangs up");
        assert!(self.tasks.finished(crate::harness::PATIENCE).await);
    }

    /// Reports an error for the first deferred volume task. Returns `None` if there is no such task.
    pub(crate) async fn fail_work(&self, error: &str) -> Option<()> {
        let (task, to_hub) = {
            let memory = self.memory.lock().unwrap();
            (memory.waiting.first()?.clone(), memory.late.clone()?)
        };
        let result = VolumeWorkResult {
            trouble: error.to_owned(),
            size_bytes: 0,
            ..work_on(&mut Memory::default(), &task)
        };
        let kind = Some(agent_message::Kind::VolumeResult(result));
        to_hub.send(AgentMessage { kind }).await.ok()
    }

    /// Runs the deferred volume tasks, reports their results, and stops deferring.
    pub(crate) async fn work_now(&self) {
        let (results, to_hub) = {
            let mut memory = self.memory.lock().unwrap();
            memory.lazy = false;
            let waiting = std::mem::take(&mut memory.waiting);
            let results: Vec<_> = waiting.iter().map(|task| work_on(&mut memory, task)).collect();
            (results, memory.late.clone())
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
        crate::harness::until("the node has a session", async || {
            self.memory.lock().unwrap().session.is_some().then_some(())
        })
        .await;
        let (status, to_hub) = {
            let mut memory = self.memory.lock().unwrap();
            change(memory.network.as_mut().unwrap());
            let (mut status, to_hub) = memory.session.clone().unwrap();
            status.network.clone_from(&memory.network);
            (status, to_hub)
        };
        let kind = Some(agent_message::Kind::Status(status));
        to_hub.send(AgentMessage { kind }).await.unwrap();
    }

    pub(crate) fn guests(&self) -> Vec<Guest> {
        self.memory.lock().unwrap().guests.values().cloned().collect()
    }
}

impl Talk {
    /// Registers with the hub, sends the inventory, and handles the hub's messages until the stream ends.
    async fn session(
        &self,
        node: &str,
        size: Size,
        messages: mpsc::Receiver<AgentMessage>,
    ) -> Result<(), tonic::Status> {
        let status = NodeStatus {
            vcpus: size.vcpus,
            memory_bytes: size.memory_mib << 20,
            disk_bytes: 100 << 30,
            network_mode: size.network.to_owned(),
            accelerator: "tcg".to_owned(),
            accelerator_reason: "simulated".to_owned(),
            labels: [("rack".to_owned(), node.to_owned())].into(),
            architecture: "x86_64".to_owned(),
            storage_classes: if self.features.iter().any(|feature| feature == "volumes") {
                vec!["local".to_owned(), "shared".to_owned()]
            } else {
                Vec::new()
            },
            host: crate::platform::host(&self.features),
            network: self.memory.lock().unwrap().network.clone(),
            ..NodeStatus::default()
        };
        self.memory.lock().unwrap().session = Some((status.clone(), self.to_hub.clone()));
        let incarnation = uuid::Uuid::now_v7().to_string();
        self.say(agent_message::Kind::Hello(Hello {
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
            let memory = self.memory.lock().unwrap();
            memory
                .guests
                .values()
                .map(|guest| self.observed(guest, guest.state))
                .collect()
        };
        self.say(agent_message::Kind::Inventory(Inventory {
            vms,
            orphans: Vec::new(),
        }))
        .await;
        let mut hub = AgentHubClient::new(self.hub.clone());
        let mut from_hub = hub.session(ReceiverStream::new(messages)).await?.into_inner();
        while let Some(message) = from_hub.message().await? {
            self.hear(message).await;
        }
        Ok(())
    }

    async fn say(&self, kind: agent_message::Kind) {
        let _ = self.to_hub.send(AgentMessage { kind: Some(kind) }).await;
    }

    /// Builds the status report for `guest` in `state`.
    fn observed(&self, guest: &Guest, state: VmState) -> Observed {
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
            volumes: volumes(guest, state),
            volumes_known: matches!(state, VmState::Running | VmState::Stopped),
            passage: passage(guest),
            platform: (guest.assignment.spec.as_ref())
                .filter(|_| state == VmState::Running)
                .and_then(|spec| crate::platform::running(&self.features, spec)),
            snapshots: crate::snapshots::report(&guest.assignment),
            disks: None,
            running: (state == VmState::Running
                && self.features.iter().any(|feature| feature == "vm_update"))
            .then(|| guest.running.clone()),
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

    async fn hear(&self, message: HubMessage) {
        let kind = message.kind.unwrap();
        let impostor = self.memory.lock().unwrap().impostor.clone();
        if let Some(impostor) = impostor {
            impostor.respond(&kind).await;
        }
        self.memory.lock().unwrap().heard.push(match &kind {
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
            hub_message::Kind::StoragePlan(_) => "storage plan",
        });
        match kind {
            hub_message::Kind::Welcome(_) | hub_message::Kind::SyncTrash(_) => {}
            hub_message::Kind::EdgePlan(_) | hub_message::Kind::StoragePlan(_) => {}
            hub_message::Kind::HostNetworks(sent) => self.memory.lock().unwrap().host_networks = Some(sent),
            hub_message::Kind::FullSync(sync) => {
                for assignment in sync.assignments {
                    self.apply(assignment).await;
                }
                self.say(agent_message::Kind::AckRevision(sync.revision)).await;
            }
            hub_message::Kind::Delta(delta) => {
                for assignment in delta.upserts {
                    self.apply(assignment).await;
                }
                for vm in delta.removed_vm_ids {
                    self.memory.lock().unwrap().guests.remove(&vm);
                }
            }
            hub_message::Kind::Action(action) => {
                let ok = {
                    let mut memory = self.memory.lock().unwrap();
                    memory
                        .guests
                        .get_mut(&action.vm_id)
                        .map(|guest| guest.resets += 1)
                        .is_some()
                };
                let result = ActionResult {
                    action_id: action.action_id,
                    ok,
                    error: String::new(),
                };
                self.say(agent_message::Kind::ActionResult(result)).await;
            }
            hub_message::Kind::GuestCall(call) => {
                let reply = crate::agent_guest::respond(&mut self.memory.lock().unwrap(), call);
                crate::agent_guest::send(self.hub.clone(), reply).await;
            }
            hub_message::Kind::OpenConsole(open) => self.console(open),
            hub_message::Kind::OpenTransfer(id) => {
                let transfer = crate::agent_disks::serve(self.hub.clone(), self.memory.clone(), id);
                self.tasks
                    .spawn("simulated transfer", Kind::Background, async move {
                        transfer.await;
                        Ok(())
                    });
            }
            hub_message::Kind::Firewall(told) => {
                let mut memory = self.memory.lock().unwrap();
                if told.full {
                    memory.firewall.clear();
                }
                for id in &told.removed_groups {
                    memory.firewall.remove(id);
                }
                let groups = told.groups.into_iter().map(|group| (group.id.clone(), group));
                memory.firewall.extend(groups);
            }
            hub_message::Kind::VolumeWork(work) => {
                for task in work.tasks {
                    let result = {
                        let mut memory = self.memory.lock().unwrap();
                        if memory.lazy {
                            memory.waiting.push(task);
                            memory.late = Some(self.to_hub.clone());
                            continue;
                        }
                        work_on(&mut memory, &task)
                    };
                    self.say(agent_message::Kind::VolumeResult(result)).await;
                }
            }
        }
    }

    /// Applies an assignment to its guest and reports each state that the guest passes through.
    async fn apply(&self, assignment: Assignment) {
        let vm = assignment.vm_id.clone();
        let before = {
            let mut memory = self.memory.lock().unwrap();
            let fresh = Guest {
                assignment: assignment.clone(),
                state: VmState::Unspecified,
                starts: 0,
                resets: assignment.resets,
                paused: false,
                kept: Vec::new(),
                way: Way::Here,
                running: RunningConfig::default(),
                booted: assignment.generation,
                mood: Mood::Willing,
            };
            let memory = &mut *memory;
            let guest = memory.guests.entry(vm.clone()).or_insert(fresh);
            guest.way = way(guest, &assignment, memory.mood);
            guest.mood = memory.mood;
            if memory.clinging {
                let kept = guest
                    .assignment
                    .spec
                    .as_ref()
                    .map(|spec| spec.volumes.clone())
                    .unwrap_or_default();
                let wanted = assignment
                    .spec
                    .as_ref()
                    .map(|spec| spec.volumes.clone())
                    .unwrap_or_default();
                let surplus = |v: &&Volume| wanted.iter().all(|w| w.volume_id != v.volume_id);
                guest.kept = kept.iter().filter(surplus).cloned().collect();
            } else {
                guest.kept.clear();
            }
            guest.assignment = assignment.clone();
            if guest.state == VmState::Running {
                guest.resets = guest.resets.max(assignment.resets);
            }
            guest.paused = assignment.paused;
            if guest.state == VmState::Running && guest.booted < assignment.boot_generation {
                guest.state = VmState::Stopping;
            }
            let spec = assignment.spec.clone().unwrap_or_default();
            if guest.state != VmState::Running {
                guest.booted = assignment.generation;
                guest.running = RunningConfig {
                    memory_bytes: spec.memory_bytes,
                    settings_json: spec.settings_json,
                    name: spec.name,
                    guest_data_revision: spec.guest_data_revision,
                    ..RunningConfig::default()
                };
            }
            guest.running.vcpus = guest.running.vcpus.max(spec.vcpus);
            guest.running.disk_bytes = spec.disk_bytes;
            guest.running.movable = spec.movable;
            guest.state
        };
        let power = Power::try_from(assignment.power).unwrap();
        let hung = self.memory.lock().unwrap().hung_shutdown;
        let steps: &[VmState] = match (assignment.delete, power, before) {
            (false, ..) if assignment.migrate_in.is_some() => &[VmState::Preparing],
            (true, ..) => &[VmState::Stopping, VmState::Gone],
            (_, Power::On, VmState::Running) => &[VmState::Running],
            (_, Power::On, _) => &[VmState::Preparing, VmState::Starting, VmState::Running],
            _ if hung.is_some() && power != Power::OffForced => hung.as_slice(),
            (_, _, VmState::Running) => &[VmState::Stopping, VmState::Stopped],
            _ => &[VmState::Stopped],
        };
        for state in steps {
            let seen = {
                let mut memory = self.memory.lock().unwrap();
                let Some(guest) = memory.guests.get_mut(&vm) else {
                    return;
                };
                guest.starts += u32::from(*state == VmState::Starting);
                guest.state = match guest.way {
                    // An incoming guest counts as running here, although it is reported as `Preparing`.
                    Way::Coming(_) if !assignment.delete => VmState::Running,
                    _ => *state,
                };
                let seen = self.observed(guest, *state);
                if *state == VmState::Gone {
                    memory.guests.remove(&vm);
                }
                seen
            };
            self.say(agent_message::Kind::Observed(seen)).await;
        }
    }

    /// Serves a console that prints a login prompt and echoes its input in upper case. The input `bye` closes
    /// it.
    fn console(&self, open: OpenConsole) {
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
                let mut typed = hub
                    .console_attach(ReceiverStream::new(chunks))
                    .await?
                    .into_inner();
                while let Some(text) = typed.message().await? {
                    if text.data == b"bye" {
                        break;
                    }
                    to_hub.send(chunk(&text.data.to_ascii_uppercase())).await?;
                }
                Ok(())
            });
    }
}

/// Returns the guest's migration state after `assignment` has been applied.
fn way(guest: &Guest, told: &Assignment, mood: Mood) -> Way {
    let reachable = told.migrate_out.as_ref().filter(|out| !out.address.is_empty());
    match (guest.way, reachable) {
        (_, _) if told.delete => Way::Here,
        // A guest that was handed over stays paused until its migration is aborted (`spent_epoch`) or the
        // assignment reaches that epoch.
        (Way::Handed(epoch), _) if told.epoch < epoch && told.spent_epoch < epoch => Way::Handed(epoch),
        _ if told.migrate_in.is_some() => Way::Coming(told.epoch),
        (_, Some(out)) if mood == Mood::Willing && (out.offline || guest.state == VmState::Running) => {
            Way::Handed(out.epoch)
        }
        _ => Way::Here,
    }
}

/// Builds the migration progress report for `guest`, if there is anything to report.
fn passage(guest: &Guest) -> Option<Passage> {
    let told = &guest.assignment;
    let trouble = if guest.mood == Mood::Clumsy {
        "it slipped"
    } else {
        ""
    };
    let address = if guest.mood == Mood::Silent {
        ""
    } else {
        "192.0.2.7:4000"
    };
    match guest.way {
        Way::Coming(epoch) => Some(Passage {
            epoch,
            arriving: true,
            address: address.to_owned(),
            trouble: trouble.to_owned(),
            ..Passage::default()
        }),
        Way::Handed(epoch) => Some(Passage {
            epoch,
            handed_over: true,
            stood_ms: 90,
            ..Passage::default()
        }),
        Way::Here => told
            .migrate_out
            .as_ref()
            .filter(|_| guest.mood == Mood::Clumsy)
            .map(|out| Passage {
                epoch: out.epoch,
                trouble: trouble.to_owned(),
                ..Passage::default()
            }),
    }
}

/// Reports the volumes that a running guest has open, including those that it refused to release.
fn volumes(guest: &Guest, state: VmState) -> Vec<VolumeSeen> {
    if state != VmState::Running {
        return Vec::new();
    }
    let seen = |volume: &Volume| VolumeSeen {
        volume_id: volume.volume_id.clone(),
        epoch: volume.epoch,
        plugged: true,
        size_bytes: volume.size_bytes,
        ..VolumeSeen::default()
    };
    let wanted = guest
        .assignment
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().chain(&spec.boot_volume));
    let kept = guest.kept.iter().map(|volume| VolumeSeen {
        kept: true,
        trouble: "it is mounted".to_owned(),
        ..seen(volume)
    });
    wanted.map(seen).chain(kept).collect()
}

/// Creates, grows or deletes a volume's simulated file.
fn work_on(memory: &mut Memory, task: &VolumeTask) -> VolumeWorkResult {
    let volume = task.volume.clone().unwrap();
    if !volume.source_id.is_empty() {
        memory
            .copied
            .insert(volume.volume_id.clone(), volume.source_id.clone());
    }
    let files = &mut memory.files;
    if task.delete {
        files.remove(&volume.volume_id);
    } else {
        let size = files.entry(volume.volume_id.clone()).or_default();
        *size = volume.size_bytes.max(*size);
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
