//! Runs the [`crate::bank`] clients in the simulator. Each client is a future with at most one pending
//! request. The simulator polls it again when that request completes or times out.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use flaredb_core::region::Region;
use flaredb_core::tso::{Oracle, compose};
use flaredb_server::simulation::SimulatedStore;
use flaredb_server::simulation::transactions::{Host, Request};
use raft_host::{GroupId, Input, NodeId, Reply};
use testkit::sim::{MS, SimRng, World};

use super::{Bug, Event, Requester, Stores, clients, leadership};
use crate::bank::{Client, Database, History, TxnCall, TxnCallResponse};

/// How long a client waits for a reply before it retries. The store may still execute the first request.
const REQUEST_TIMEOUT_US: u64 = 1_500 * MS;
/// Maximum amount by which a placement driver's clock is ahead.
const MAX_SKEW_MS: u64 = 2_000;
/// The probability that a timestamp request meets a new placement driver.
const FAILOVER_PER_MILLE: u64 = 3;
/// The probability that a read goes to a random replica instead of the leader.
const REPLICA_READ_PER_MILLE: u64 = 50;
/// The probability that a request is cancelled just after it has proposed an entry.
const CANCEL_PER_MILLE: u64 = 10;
/// Where an oracle starts if no timestamp window has been persisted.
const FIRST_WINDOW_MS: u64 = 1;

/// What a client asks the simulator to do.
enum SimRequest {
    /// Sleeps for this many milliseconds.
    Pause(u64),
    Timestamp,
    Route {
        key: Bytes,
        is_read: bool,
    },
    Propose(NodeId, GroupId, Bytes),
    ReadBarrier(NodeId, GroupId),
}

/// Shared between a client and the simulator. The client puts its request here, and the simulator puts the
/// result into the field for that kind of request. A request that fails leaves its field `None`.
#[derive(Default)]
struct Mailbox {
    request: Cell<Option<SimRequest>>,
    timestamp: Cell<u64>,
    /// The result of `Route`.
    route: Cell<Option<Route>>,
    /// The process that serves the client's current call.
    server: Cell<Option<Server>>,
    /// The term in which that process leads the call's region, if it does.
    leader_term: Cell<Option<u64>>,
    /// Set if the call must end where it stands, because its process has stopped or it was cancelled.
    is_cancelled: Cell<bool>,
    /// The result of `Propose`.
    response: Cell<Option<Bytes>>,
    /// The result of `ReadBarrier`.
    has_passed_barrier: Cell<bool>,
    /// Tells the client to stop its transactions and run its final audit.
    is_closing: Cell<bool>,
}

/// The store that has admitted a call, and the call's region.
struct Route {
    node: NodeId,
    store: SimulatedStore,
    region: Region,
    may_decide: bool,
}

/// One run of a store's process, and a region on it.
#[derive(Clone, Copy)]
struct Server {
    node: NodeId,
    generation: u64,
    region: GroupId,
}

impl Mailbox {
    /// Posts a request and yields once. The result is in the mailbox when the client is polled again.
    async fn submit(&self, request: SimRequest) -> &Mailbox {
        self.request.set(Some(request));
        let mut has_yielded = false;
        let yield_once = std::future::poll_fn(|_| {
            if has_yielded {
                return Poll::Ready(());
            }
            has_yielded = true;
            Poll::Pending
        });
        yield_once.await;
        self
    }
}

impl Database for &Mailbox {
    async fn timestamp(&self) -> u64 {
        self.submit(SimRequest::Timestamp).await.timestamp.get()
    }

    async fn pause(&self, ms: u64) {
        self.submit(SimRequest::Pause(ms)).await;
    }

    async fn in_same_region(&self, a: &Bytes, b: &Bytes) -> bool {
        let request = SimRequest::Route {
            key: a.clone(),
            is_read: false,
        };
        let route = self.submit(request).await.route.take();
        route.is_some_and(|route| route.region.contains(b))
    }

    async fn attempt(&self, key: &Bytes, call: &TxnCall) -> Option<TxnCallResponse> {
        let routing = SimRequest::Route {
            key: key.clone(),
            is_read: matches!(call, TxnCall::Get(..)),
        };
        let route = self.submit(routing).await.route.take()?;
        let request = Request {
            store: route.store,
            host: HostHandle {
                mailbox: self,
                store: route.node,
                region: route.region.id,
            },
            region: route.region.id,
            version: route.region.epoch.version,
            may_decide: route.may_decide,
        };
        let mut serving = pin!(request.serve(key, call.clone()));
        let until_cancelled = std::future::poll_fn(|context| {
            if self.is_cancelled.get() {
                // Discard a result that has arrived, so that the next call does not take it for its own.
                self.response.take();
                self.has_passed_barrier.take();
                return Poll::Ready(None);
            }
            serving.as_mut().poll(context)
        });
        until_cancelled.await
    }
}

/// A client's handle to a store's replica of a region.
struct HostHandle<'a> {
    mailbox: &'a Mailbox,
    store: NodeId,
    region: GroupId,
}

impl Host for HostHandle<'_> {
    fn leader_term(&self) -> Option<u64> {
        self.mailbox.leader_term.get()
    }

    async fn propose(&self, entry: Bytes) -> Option<Bytes> {
        let request = SimRequest::Propose(self.store, self.region, entry);
        self.mailbox.submit(request).await.response.take()
    }

    async fn read_barrier(&self) -> bool {
        let request = SimRequest::ReadBarrier(self.store, self.region);
        self.mailbox.submit(request).await.has_passed_barrier.take()
    }

    async fn timestamp(&self) -> u64 {
        self.mailbox.timestamp().await
    }

    async fn pause(&self, ms: u64) {
        self.mailbox.pause(ms).await;
    }
}

struct BankClient {
    mailbox: Rc<Mailbox>,
    /// `None` once the client has finished its final audit.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// ID of the pending request. Replies and timeouts with any other ID are stale.
    pending_request_id: u64,
}

/// The bank clients and their timestamp oracle.
pub(super) struct BankClients {
    clients: Vec<BankClient>,
    pub(super) history: Rc<RefCell<History>>,
    rng: SimRng,
    oracle: Oracle,
    /// An oracle issues timestamps only up to a limit that it has persisted, the end of its window. A new
    /// oracle starts at that limit, so that it repeats no timestamp.
    persisted_until_ms: u64,
    skew_ms: u64,
    /// The probability that a store knows, for one call, that the upgrade is finalized.
    decide_per_mille: u64,
}

impl std::fmt::Debug for BankClients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BankClients").finish_non_exhaustive()
    }
}

async fn run_client(mailbox: Rc<Mailbox>, history: Rc<RefCell<History>>, seed: u64) {
    let mut client = Client::new(&*mailbox, &history, seed);
    while !mailbox.is_closing.get() {
        client.run_transaction().await;
    }
    // If the audit never succeeds, the simulator ends the run.
    while !client.audit_all().await {}
}

impl BankClients {
    pub(super) fn new(count: u32, decide_per_mille: u64, mut rng: SimRng) -> BankClients {
        let history = Rc::<RefCell<History>>::default();
        let bank_client = |_| {
            let mailbox = Rc::<Mailbox>::default();
            BankClient {
                future: Some(Box::pin(run_client(
                    mailbox.clone(),
                    history.clone(),
                    rng.below(u64::MAX),
                ))),
                mailbox,
                pending_request_id: 0,
            }
        };
        BankClients {
            clients: (0..count).map(bank_client).collect(),
            history,
            rng,
            oracle: Oracle::new(FIRST_WINDOW_MS),
            persisted_until_ms: FIRST_WINDOW_MS,
            skew_ms: 0,
            decide_per_mille,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.clients
            .iter()
            .any(|bank_client| bank_client.future.is_some())
    }

    pub(super) fn close(&self) {
        for bank_client in &self.clients {
            bank_client.mailbox.is_closing.set(true);
        }
    }
}

/// Issues a timestamp, or returns `None` if the oracle has none. Until the simulator stops injecting faults
/// (`healed`), it occasionally first fails over to a new placement driver with a different clock.
fn timestamp(world: &mut World<'_, Stores>) -> Option<u64> {
    let bank = &mut world.service.bank_clients;
    if !world.healed && bank.rng.chance(FAILOVER_PER_MILLE) {
        let ignores_window = world.service.bug == Some(Bug::ForgottenWindow);
        let start_ms = if ignores_window {
            FIRST_WINDOW_MS
        } else {
            bank.persisted_until_ms
        };
        bank.oracle = Oracle::new(start_ms);
        bank.skew_ms = bank.rng.below(MAX_SKEW_MS);
        world.faults.add_service_event("OracleReplaced", 1);
    }
    let now_ms = world.now / MS + bank.skew_ms;
    if let Some(until_ms) = bank.oracle.window_to_persist(now_ms) {
        bank.persisted_until_ms = until_ms;
        bank.oracle.on_window_persisted(until_ms);
    }
    let grant = bank.oracle.grant(1, now_ms).ok()?;
    Some(compose(grant.physical_ms, grant.logical))
}

/// Chooses the store for a call, or returns `None` if that store would not admit it.
fn route(world: &mut World<'_, Stores>, key: &Bytes, is_read: bool) -> Option<Route> {
    let (mut node, region) = clients::route_admitted(world, key)?;
    let bank = &mut world.service.bank_clients;
    if is_read && bank.rng.chance(REPLICA_READ_PER_MILLE) {
        let index = bank.rng.below(region.replicas.len() as u64);
        node = region.replicas.get(usize::try_from(index).ok()?)?.store;
    }
    let may_decide = bank.rng.chance(bank.decide_per_mille);
    Some(Route {
        node,
        store: world.view(node)?.store.clone(),
        region,
        may_decide,
    })
}

/// Tells a client's call what has become of the process that serves it.
fn update_server_state(world: &World<'_, Stores>, mailbox: &Mailbox) {
    let Some(server) = mailbox.server.get() else {
        return;
    };
    let is_running = world.view(server.node).is_some() && world.generation(server.node) == server.generation;
    if !is_running {
        mailbox.is_cancelled.set(true);
    }
    let leadership = leadership(world, server.node, server.region);
    mailbox.leader_term.set(leadership.map(|info| info.term));
}

/// Polls a client and starts its next request. Does nothing if the client is no longer waiting for request
/// `request_id`.
pub(super) fn resume(world: &mut World<'_, Stores>, client: u32, request_id: u64) {
    if let Some(bank_client) = world.service.bank_clients.clients.get(client as usize) {
        update_server_state(world, &bank_client.mailbox);
    }
    let Some(bank_client) = world.service.bank_clients.clients.get_mut(client as usize) else {
        return;
    };
    if bank_client.pending_request_id != request_id {
        return;
    }
    let next_request_id = request_id + 1;
    bank_client.pending_request_id = next_request_id;
    let mut context = Context::from_waker(Waker::noop());
    if let Some(future) = &mut bank_client.future
        && future.as_mut().poll(&mut context).is_ready()
    {
        bank_client.future = None;
    }

    // Start the request that the client has posted, and schedule its completion or timeout.
    let mailbox = bank_client.mailbox.clone();
    let requester = Requester::BankClient(client, next_request_id);
    let round_trip_us = world.service.bank_clients.rng.between(50, 3_000);
    let wait_us = match mailbox.request.take() {
        // The client has finished.
        None => return,
        Some(SimRequest::Pause(ms)) => ms * MS,
        Some(SimRequest::Timestamp) => {
            let Some(ts) = timestamp(world) else {
                return world.fail("the oracle has no timestamp within its window".to_owned());
            };
            mailbox.timestamp.set(ts);
            round_trip_us
        }
        Some(SimRequest::Route { key, is_read }) => {
            let route = route(world, &key, is_read);
            let server = route.as_ref().map(|route| Server {
                node: route.node,
                generation: world.generation(route.node),
                region: route.region.id,
            });
            mailbox.server.set(server);
            mailbox.route.set(route);
            mailbox.is_cancelled.set(false);
            round_trip_us
        }
        // The store is down. The client finds no result in its mailbox.
        Some(SimRequest::Propose(store, ..) | SimRequest::ReadBarrier(store, _))
            if world.view(store).is_none() =>
        {
            round_trip_us
        }
        Some(SimRequest::Propose(store, group, data)) => {
            world.send_request(store, requester, |id| Input::Propose { group, id, data });
            let is_cancelled = !world.healed && world.service.bank_clients.rng.chance(CANCEL_PER_MILLE);
            mailbox.is_cancelled.set(is_cancelled);
            if is_cancelled { 0 } else { REQUEST_TIMEOUT_US }
        }
        Some(SimRequest::ReadBarrier(store, group)) => {
            world.send_request(store, requester, |id| Input::ReadIndex { group, id });
            REQUEST_TIMEOUT_US
        }
    };
    world.schedule(world.now + wait_us, Event::BankClient(client, next_request_id));
}

/// Puts a store's reply into the client's mailbox, and resumes the client at the simulated time `at`.
pub(super) fn handle_reply(
    world: &mut World<'_, Stores>,
    client: u32,
    request_id: u64,
    reply: Reply,
    at: u64,
) {
    let Some(bank_client) = world.service.bank_clients.clients.get(client as usize) else {
        return;
    };
    if bank_client.pending_request_id != request_id {
        return;
    }
    match reply {
        Reply::Proposed(_, Ok(applied)) => bank_client.mailbox.response.set(Some(applied.response)),
        Reply::Read(_, Ok(_)) => bank_client.mailbox.has_passed_barrier.set(true),
        // A failed request leaves the mailbox empty.
        _ => {}
    }
    world.schedule(at, Event::BankClient(client, request_id));
}
