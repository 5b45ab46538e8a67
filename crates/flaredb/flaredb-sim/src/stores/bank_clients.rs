//! Runs the [`crate::bank`] clients in the simulator. Each client is a future with at most one pending
//! request. The simulator polls it again when that request completes or times out.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use flaredb_core::region::Region;
use flaredb_core::tso::{Oracle, compose};
use flaredb_server::simulation::transactions::{Leader, Request};
use flaredb_server::simulation::{PlantedBug, SimulatedStore};
use raft_host::{GroupId, Input, NodeId, Reply};
use testkit::sim::{MS, SimRng, World};

use super::{Bug, Event, Requester, Stores, clients};
use crate::bank::{Client, Database, History, TxnCall, TxnCallResponse};

/// How long a client waits for a reply before it retries. The store may still execute the first request.
const REQUEST_TIMEOUT_US: u64 = 1_500 * MS;
/// Maximum amount by which a placement driver's clock is ahead.
const MAX_SKEW_MS: u64 = 2_000;
/// The probability that a timestamp request meets a new placement driver.
const FAILOVER_PER_MILLE: u64 = 3;
/// Where an oracle starts if no timestamp window has been persisted.
const FIRST_WINDOW_MS: u64 = 1;

/// What a client asks the simulator to do.
enum SimRequest {
    /// Sleeps for this many milliseconds.
    Pause(u64),
    Timestamp,
    Route(Bytes),
    Propose(NodeId, GroupId, Bytes),
    ReadBarrier(NodeId, GroupId),
}

/// Shared between a client and the simulator. The client puts its request here, and the simulator puts the
/// result into the field for that kind of request. A request that fails leaves its field `None`.
#[derive(Default)]
struct Mailbox {
    request: Cell<Option<SimRequest>>,
    timestamp: Cell<u64>,
    /// The result of `Route`: the store to contact, and the key's region.
    route: Cell<Option<(NodeId, Region)>>,
    /// The result of `Propose`.
    response: Cell<Option<Bytes>>,
    /// The result of `ReadBarrier`: the store, which the client may now read.
    store: Cell<Option<SimulatedStore>>,
    /// Tells the client to stop its transactions and run its final audit.
    is_closing: Cell<bool>,
    planted: Option<PlantedBug>,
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
        let route = self.submit(SimRequest::Route(a.clone())).await.route.take();
        route.is_some_and(|(_, region)| region.contains(b))
    }

    async fn attempt(&self, key: &Bytes, call: &TxnCall) -> Option<TxnCallResponse> {
        let (store, region) = self.submit(SimRequest::Route(key.clone())).await.route.take()?;
        let request = Request {
            leader: LeaderHandle {
                mailbox: self,
                store,
                region: region.id,
            },
            region: region.id,
            version: region.epoch.version,
            planted: self.planted,
        };
        request.serve(key, call.clone()).await
    }
}

/// A client's handle to the leader of a region.
struct LeaderHandle<'a> {
    mailbox: &'a Mailbox,
    store: NodeId,
    region: GroupId,
}

impl Leader for LeaderHandle<'_> {
    async fn propose(&self, entry: Bytes) -> Option<Bytes> {
        let request = SimRequest::Propose(self.store, self.region, entry);
        self.mailbox.submit(request).await.response.take()
    }

    async fn read_barrier(&self) -> Option<SimulatedStore> {
        let request = SimRequest::ReadBarrier(self.store, self.region);
        self.mailbox.submit(request).await.store.take()
    }

    async fn timestamp(&self) -> u64 {
        self.mailbox.timestamp().await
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
    pub(super) fn new(count: u32, planted: Option<PlantedBug>, mut rng: SimRng) -> BankClients {
        let history = Rc::<RefCell<History>>::default();
        let bank_client = |_| {
            let mailbox = Rc::new(Mailbox {
                planted,
                ..Mailbox::default()
            });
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

/// Polls a client and starts its next request. Does nothing if the client is no longer waiting for request
/// `request_id`.
pub(super) fn resume(world: &mut World<'_, Stores>, client: u32, request_id: u64) {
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
        Some(SimRequest::Route(key)) => {
            mailbox.route.set(clients::route_admitted(world, &key));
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
            REQUEST_TIMEOUT_US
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
    node: NodeId,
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
        Reply::Read(_, Ok(_)) => {
            bank_client
                .mailbox
                .store
                .set(world.view(node).map(|view| view.store.clone()));
            // Resume at once: by a later time the store may have restarted, which would make this handle
            // stale.
            return resume(world, client, request_id);
        }
        // A failed request leaves the mailbox empty.
        _ => {}
    }
    world.schedule(at, Event::BankClient(client, request_id));
}
