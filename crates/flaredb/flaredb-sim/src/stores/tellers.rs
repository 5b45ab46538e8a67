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
use flaredb_server::simulation::{Planted, Stand};
use raft_host::{GroupId, Input, NodeId, Reply};
use testkit::sim::{MS, SimRng, World};

use super::{Ask, Bug, Event, Stores, clients};
use crate::bank::{Call, Client, Database, History, Said};

/// How long a client waits for a reply before it retries. The store may still execute the first request.
const PATIENCE_US: u64 = 1_500 * MS;
/// Maximum amount by which a placement driver's clock is ahead.
const MAX_SKEW_MS: u64 = 2_000;

/// What a client asks the simulator to do.
enum Wish {
    Pause(u64),
    Timestamp,
    Route(Bytes),
    Propose(NodeId, GroupId, Bytes),
    Confirm(NodeId, GroupId),
}

/// Shared between a client and the simulator. The client puts its request here, and the simulator puts the
/// result here.
#[derive(Default)]
struct Counter {
    wish: Cell<Option<Wish>>,
    timestamp: Cell<u64>,
    route: Cell<Option<(NodeId, Region)>>,
    answer: Cell<Option<Bytes>>,
    stand: Cell<Option<Stand>>,
    is_closing: Cell<bool>,
    planted: Option<Planted>,
}

impl Counter {
    /// Posts a request and yields once. The result is in the mailbox when the client is polled again.
    async fn wish(&self, wish: Wish) -> &Counter {
        self.wish.set(Some(wish));
        let mut next = Poll::Pending;
        std::future::poll_fn(|_| std::mem::replace(&mut next, Poll::Ready(self))).await
    }
}

impl Database for &Counter {
    async fn timestamp(&self) -> u64 {
        self.wish(Wish::Timestamp).await.timestamp.get()
    }

    async fn pause(&self, ms: u64) {
        self.wish(Wish::Pause(ms)).await;
    }

    async fn are_together(&self, a: &Bytes, b: &Bytes) -> bool {
        let route = self.wish(Wish::Route(a.clone())).await.route.take();
        route.is_some_and(|(_, region)| region.contains(b))
    }

    async fn attempt(&self, key: &Bytes, call: &Call) -> Option<Said> {
        let (store, region) = self.wish(Wish::Route(key.clone())).await.route.take()?;
        let request = Request {
            leader: Replica(self, store, region.id),
            region: region.id,
            version: region.epoch.version,
            planted: self.planted,
        };
        request.serve(key, call.clone()).await
    }
}

/// A client's handle to the leader of a region: its mailbox, the store and the region ID.
struct Replica<'a>(&'a Counter, NodeId, GroupId);

impl Leader for Replica<'_> {
    async fn propose(&self, entry: Bytes) -> Option<Bytes> {
        self.0
            .wish(Wish::Propose(self.1, self.2, entry))
            .await
            .answer
            .take()
    }

    async fn confirm(&self) -> Option<Stand> {
        self.0.wish(Wish::Confirm(self.1, self.2)).await.stand.take()
    }

    async fn timestamp(&self) -> u64 {
        self.0.timestamp().await
    }
}

struct Teller {
    counter: Rc<Counter>,
    /// `None` once the client has finished its final audit.
    life: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// ID of the pending request. Replies and timeouts with any other ID are stale.
    waits: u64,
}

/// The bank clients and their timestamp oracle.
pub(super) struct Tellers {
    all: Vec<Teller>,
    pub(super) history: Rc<RefCell<History>>,
    rng: SimRng,
    oracle: Oracle,
    /// The persisted end of the timestamp window, where a new oracle starts.
    kept_until_ms: u64,
    skew_ms: u64,
}

impl std::fmt::Debug for Tellers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BankClients").finish_non_exhaustive()
    }
}

async fn live(counter: Rc<Counter>, history: Rc<RefCell<History>>, seed: u64) {
    let mut client = Client::new(&*counter, &history, seed);
    while !counter.is_closing.get() {
        client.act().await;
    }
    // If the audit never succeeds, the simulator ends the run.
    while !client.audit_all().await {}
}

impl Tellers {
    pub(super) fn new(count: u32, planted: Option<Planted>, mut rng: SimRng) -> Tellers {
        let history = Rc::<RefCell<History>>::default();
        let teller = |_| {
            let counter = Rc::new(Counter {
                planted,
                ..Counter::default()
            });
            Teller {
                life: Some(Box::pin(live(
                    counter.clone(),
                    history.clone(),
                    rng.below(u64::MAX),
                ))),
                counter,
                waits: 0,
            }
        };
        Tellers {
            all: (0..count).map(teller).collect(),
            history,
            rng,
            oracle: Oracle::new(1),
            kept_until_ms: 1,
            skew_ms: 0,
        }
    }

    pub(super) fn busy(&self) -> bool {
        self.all.iter().any(|teller| teller.life.is_some())
    }

    pub(super) fn close(&self) {
        self.all
            .iter()
            .for_each(|teller| teller.counter.is_closing.set(true));
    }
}

/// Issues a timestamp. Occasionally it first simulates a failover to a new placement driver with a different
/// clock.
fn timestamp(world: &mut World<'_, Stores>) -> Option<u64> {
    let tellers = &mut world.service.tellers;
    if !world.healed && tellers.rng.chance(3) {
        let forgets = world.service.bug == Some(Bug::ForgottenWindow);
        tellers.oracle = Oracle::new(if forgets { 1 } else { tellers.kept_until_ms });
        tellers.skew_ms = tellers.rng.below(MAX_SKEW_MS);
        world.faults.note("OracleReplaced", 1);
    }
    let now_ms = world.now / MS + tellers.skew_ms;
    if let Some(until_ms) = tellers.oracle.wanted(now_ms) {
        tellers.kept_until_ms = until_ms;
        tellers.oracle.kept(until_ms);
    }
    let grant = tellers.oracle.grant(1, now_ms).ok()?;
    Some(compose(grant.physical_ms, grant.logical))
}

/// Polls a client and starts its next request. Does nothing if the client is no longer waiting for request
/// `wish`.
pub(super) fn resume(world: &mut World<'_, Stores>, client: u32, wish: u64) {
    let teller = world.service.tellers.all.get_mut(client as usize);
    let Some(teller) = teller.filter(|teller| teller.waits == wish) else {
        return;
    };
    teller.waits += 1;
    let mut context = Context::from_waker(Waker::noop());
    teller
        .life
        .take_if(|life| life.as_mut().poll(&mut context).is_ready());
    let counter = teller.counter.clone();
    let ask = Ask::Teller(client, wish + 1);
    let trip_us = world.service.tellers.rng.between(50, 3_000);
    let wait_us = match counter.wish.take() {
        None => return,
        Some(Wish::Pause(ms)) => ms * MS,
        Some(Wish::Timestamp) => {
            let Some(ts) = timestamp(world) else {
                return world.fail("the oracle has no timestamp within its window".to_owned());
            };
            counter.timestamp.set(ts);
            trip_us
        }
        Some(Wish::Route(key)) => {
            counter.route.set(clients::admitted(world, &key));
            trip_us
        }
        Some(Wish::Propose(store, ..) | Wish::Confirm(store, _)) if world.view(store).is_none() => trip_us,
        Some(Wish::Propose(store, group, data)) => {
            world.ask(store, ask, |id| Input::Propose { group, id, data });
            PATIENCE_US
        }
        Some(Wish::Confirm(store, group)) => {
            world.ask(store, ask, |id| Input::ReadIndex { group, id });
            PATIENCE_US
        }
    };
    world.schedule(world.now + wait_us, Event::Teller(client, wish + 1));
}

pub(super) fn reply(
    world: &mut World<'_, Stores>,
    client: u32,
    wish: u64,
    node: NodeId,
    reply: Reply,
    at: u64,
) {
    let teller = world.service.tellers.all.get(client as usize);
    let Some(teller) = teller.filter(|teller| teller.waits == wish) else {
        return;
    };
    match reply {
        Reply::Proposed(_, Ok(applied)) => teller.counter.answer.set(Some(applied.response)),
        Reply::Read(_, Ok(_)) => {
            teller
                .counter
                .stand
                .set(world.view(node).map(|seen| seen.stand.clone()));
            // Resume at once: by a later time the store may have restarted, which would make this handle
            // stale.
            return resume(world, client, wish);
        }
        _ => {}
    }
    world.schedule(at, Event::Teller(client, wish));
}
