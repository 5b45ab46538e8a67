//! A mock of the hub, the control plane's endpoint for agents. It sends the test's assignments to the agent
//! and records the agent's reports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::server::{Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{ClientAuth, Identity, PeerIdentity};
use plasmavmc_client::agent::agent_hub_server::{AgentHub, AgentHubServer};
use plasmavmc_client::agent::{
    ActionResult, AgentMessage, Assignment, ConsoleChunk, Delta, FetchImageRequest, FullSync, HubMessage,
    ImageChunk, Inventory, NodeStatus, Observed, VmState, VmTokenRequest, VmTokenResponse, Welcome,
    agent_message, hub_message,
};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Long enough for a guest under TCG on a host that is running builds at the same time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct State {
    to_agent: Option<mpsc::Sender<Result<HubMessage, Status>>>,
    assignments: BTreeMap<String, Assignment>,
    revision: u64,
    observed: BTreeMap<String, Observed>,
    history: Vec<(String, VmState)>,
    inventories: Vec<Inventory>,
    status: Option<NodeStatus>,
    results: Vec<ActionResult>,
    /// The certificate identity of the agent in each session.
    peers: Vec<String>,
    acked_revision: u64,
    /// The number of image downloads.
    fetches: u32,
}

/// A hub that listens on loopback with mutual TLS.
#[derive(Clone)]
pub(crate) struct TestHub {
    state: Arc<Mutex<State>>,
    message_received: Arc<Notify>,
    image: PathBuf,
    consoles: mpsc::Sender<ConsoleEnds>,
}

/// A console's output stream from the agent, and the sender for its input.
type ConsoleEnds = (
    Streaming<ConsoleChunk>,
    mpsc::Sender<Result<ConsoleChunk, Status>>,
);

/// Yields the consoles that the agent attaches.
pub(crate) type Consoles = mpsc::Receiver<ConsoleEnds>;

/// Issues a certificate for the identity `path` from the test's CA, and writes its files to `dir`.
pub(crate) fn issue_certificate(authority: &Authority, dir: &Path, path: &str) -> TlsConfig {
    let request = LeafRequest {
        trust_domain: "hearth.internal".to_owned(),
        path: path.to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: vec!["127.0.0.1".parse().unwrap()],
        lifetime: Duration::from_secs(3600),
    };
    let issued = authority.issue(&request, SystemTime::now()).unwrap();
    let name = path.replace('/', "-");
    let files = TlsConfig {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    };
    std::fs::write(&files.ca, authority.cert_pem()).unwrap();
    std::fs::write(&files.cert, issued.cert_pem).unwrap();
    std::fs::write(&files.key, issued.key_pem).unwrap();
    files
}

impl TestHub {
    pub(crate) async fn start(tls: &TlsConfig, image: &Path, tasks: &Tasks) -> (Self, SocketAddr, Consoles) {
        let (consoles, incoming) = mpsc::channel(4);
        let hub = Self {
            state: Arc::default(),
            message_received: Arc::default(),
            image: image.to_owned(),
            consoles,
        };
        let identity = Identity::load(tls).unwrap();
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr();
        let router = tonic::service::Routes::new(AgentHubServer::new(hub.clone())).into_axum_router();
        let options = ServeOptions::tls(identity, ClientAuth::Required);
        let group = tasks.clone();
        tasks.spawn("test hub", Kind::Background, async move {
            Ok(serve(listener, router, options, group).await?)
        });
        (hub, address, incoming)
    }

    pub(crate) fn assign(&self, assignment: &Assignment) {
        let mut state = self.state.lock().unwrap();
        state.revision += 1;
        state
            .assignments
            .insert(assignment.vm_id.clone(), assignment.clone());
        let delta = Delta {
            revision: state.revision,
            upserts: vec![assignment.clone()],
            removed_vm_ids: Vec::new(),
        };
        send(&state, hub_message::Kind::Delta(delta));
    }

    pub(crate) fn assign_deletion(&self, vm_id: &str) {
        let assigned = self.state.lock().unwrap().assignments.get(vm_id).cloned();
        let mut assignment = assigned.unwrap();
        assignment.generation += 1;
        assignment.delete = true;
        self.assign(&assignment);
    }

    pub(crate) fn send(&self, kind: hub_message::Kind) {
        send(&self.state.lock().unwrap(), kind);
    }

    pub(crate) fn clear_observations(&self, vm_id: &str) {
        let mut state = self.state.lock().unwrap();
        state.observed.remove(vm_id);
        state.history.clear();
    }

    /// Waits until `extract` returns a value from the agent's reports.
    async fn wait<T>(&self, description: &str, mut extract: impl FnMut(&State) -> Option<T>) -> T {
        let waiting = async {
            loop {
                let notified = self.message_received.notified();
                if let Some(value) = extract(&self.state.lock().unwrap()) {
                    return value;
                }
                notified.await;
            }
        };
        let result = tokio::time::timeout(WAIT_TIMEOUT, waiting).await;
        result.unwrap_or_else(|_| panic!("no {description}; seen {:?}", self.state.lock().unwrap().history))
    }

    pub(crate) async fn wait_for_state(&self, vm_id: &str, expected: VmState) -> Observed {
        let description = format!("{expected:?} of {vm_id}");
        self.wait(&description, |state| {
            state
                .observed
                .get(vm_id)
                .filter(|observed| observed.state() == expected)
                .cloned()
        })
        .await
    }

    /// Waits for the inventory of session number `index`, counted from 0.
    pub(crate) async fn wait_for_inventory(&self, index: usize) -> Inventory {
        self.wait("inventory", |state| state.inventories.get(index).cloned())
            .await
    }

    /// Waits for the result of delivery number `index` of an action, counted from 0.
    pub(crate) async fn wait_for_result(&self, action_id: &str, index: usize) -> ActionResult {
        let find_result = |state: &State| {
            state
                .results
                .iter()
                .filter(|result| result.action_id == action_id)
                .nth(index)
                .cloned()
        };
        self.wait("action result", find_result).await
    }

    pub(crate) async fn wait_for_status(&self) -> NodeStatus {
        self.wait("status", |state| state.status.clone()).await
    }

    /// Waits until the agent has acknowledged the latest revision of its assignments.
    pub(crate) async fn wait_for_ack(&self) {
        self.wait("acknowledgement", |state| {
            (state.acked_revision == state.revision).then_some(())
        })
        .await;
    }

    pub(crate) fn states(&self, vm_id: &str) -> Vec<VmState> {
        let state = self.state.lock().unwrap();
        state
            .history
            .iter()
            .filter(|(id, _)| id == vm_id)
            .map(|(_, vm_state)| *vm_state)
            .collect()
    }

    pub(crate) fn fetches(&self) -> u32 {
        self.state.lock().unwrap().fetches
    }

    pub(crate) fn peers(&self) -> Vec<String> {
        self.state.lock().unwrap().peers.clone()
    }
}

fn send(state: &State, kind: hub_message::Kind) {
    if let Some(to_agent) = &state.to_agent {
        let _ = to_agent.try_send(Ok(HubMessage { kind: Some(kind) }));
    }
}

impl State {
    fn record_observation(&mut self, observed: Observed) {
        // Within an epoch, a VM's sequence numbers must rise. A second inventory means that a new session has
        // begun, as after a restart of the agent, and they are no longer checked.
        if let Some(last) = self.observed.get(&observed.vm_id)
            && last.epoch == observed.epoch
            && last.state() != VmState::Gone
        {
            let has_reconnected = self.inventories.len() > 1;
            assert!(
                observed.seq > last.seq || has_reconnected,
                "{observed:?} after {last:?}"
            );
        }
        self.history.push((observed.vm_id.clone(), observed.state()));
        self.observed.insert(observed.vm_id.clone(), observed);
    }

    fn handle_message(&mut self, kind: agent_message::Kind) {
        match kind {
            agent_message::Kind::Hello(hello) => self.status = hello.status,
            agent_message::Kind::Inventory(inventory) => {
                self.inventories.push(inventory.clone());
                for observed in inventory.vms {
                    self.record_observation(observed);
                }
            }
            agent_message::Kind::Observed(observed) => self.record_observation(observed),
            agent_message::Kind::Status(status) => self.status = Some(status),
            agent_message::Kind::ActionResult(result) => self.results.push(result),
            agent_message::Kind::AckRevision(revision) => self.acked_revision = revision,
            agent_message::Kind::VolumeResult(_)
            | agent_message::Kind::EdgeStatus(_)
            | agent_message::Kind::IntegrityReport(_)
            | agent_message::Kind::StorageReport(_) => {}
        }
    }
}

#[tonic::async_trait]
impl AgentHub for TestHub {
    type SessionStream = ReceiverStream<Result<HubMessage, Status>>;
    type ConsoleAttachStream = ReceiverStream<Result<ConsoleChunk, Status>>;
    type FetchImageStream = ReceiverStream<Result<ImageChunk, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let peer = request
            .extensions()
            .get::<PeerIdentity>()
            .map(|identity| identity.path.clone())
            .unwrap_or_default();
        let mut inbound = request.into_inner();
        let (to_agent, stream) = mpsc::channel(64);
        {
            let mut state = self.state.lock().unwrap();
            state.peers.push(peer);
            state.to_agent = Some(to_agent);
            send(
                &state,
                hub_message::Kind::Welcome(Welcome {
                    protocol: 1,
                    server: "test".to_owned(),
                    scrub_interval_s: 0,
                }),
            );
            let assignments = state.assignments.values().cloned().collect();
            send(
                &state,
                hub_message::Kind::FullSync(FullSync {
                    revision: state.revision,
                    assignments,
                }),
            );
        }
        let hub = self.clone();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            while let Ok(Some(message)) = inbound.message().await {
                if let Some(kind) = message.kind {
                    hub.state.lock().unwrap().handle_message(kind);
                    hub.message_received.notify_waiters();
                }
            }
        });
        tasks.detach_all(); // The task ends when its stream closes.
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn console_attach(
        &self,
        request: Request<Streaming<ConsoleChunk>>,
    ) -> Result<Response<Self::ConsoleAttachStream>, Status> {
        let (to_agent, stream) = mpsc::channel(16);
        let _ = self.consoles.send((request.into_inner(), to_agent)).await;
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn vm_token(&self, _: Request<VmTokenRequest>) -> Result<Response<VmTokenResponse>, Status> {
        Err(Status::unavailable("there is no Aegis here"))
    }

    async fn fetch_image(
        &self,
        request: Request<FetchImageRequest>,
    ) -> Result<Response<Self::FetchImageStream>, Status> {
        self.state.lock().unwrap().fetches += 1;
        let offset = usize::try_from(request.into_inner().offset).unwrap();
        let data = std::fs::read(&self.image).unwrap();
        let (chunks, stream) = mpsc::channel(2);
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            for chunk in data[offset..].chunks(1 << 20) {
                if chunks
                    .send(Ok(ImageChunk { data: chunk.to_vec() }))
                    .await
                    .is_err()
                {
                    break;
                }
            }
        });
        tasks.detach_all(); // The task ends when its stream closes.
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
