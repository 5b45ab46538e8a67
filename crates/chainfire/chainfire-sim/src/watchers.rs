//! Simulated watch clients. Each opens a stream with several watchers on a random node, reads at a varying
//! speed, and resumes its watchers when the connection breaks. `rng.chance(n)` is true n times in 1000.
//!
//! A *subscription* is what a client wants to watch. It outlives connections. A *session* is one connection,
//! and a *watcher* serves one subscription on one session. A *pump* is one run of the server's task for a
//! session's stream.
//!
//! ```text
//!   published revisions ──> Session (the server's real stream) ──pull──> responses in flight ──> client records them
//! ```
//!
//! Each node runs one *member* of the cluster. A revision is *published* once the member may send it to
//! watchers. `world.free_at(node)` is when a busy or paused node can run again, and `world.view(node)` is
//! `None` while it is down. At the end of a run, the clients are *draining*: they stop causing trouble, so
//! that every event can be delivered.

use bytes::Bytes;
use chainfire_core::KeyRange;
use chainfire_core::watch::{
    CreateWatcher, Limits, Mark, NO_WATCHER, PullOutcome, Response, ResponseKind, Stream, WatchFilter,
};
use testkit::sim::{MS, SimRng, World};

use crate::records::{WatchSpec, Watcher};
use crate::{Chainfire, Event};

const CLIENT_COUNT: usize = 3;
const MAX_WATCHERS_PER_CLIENT: u64 = 3;
const MAX_RESPONSES_IN_FLIGHT: usize = 4;
/// Stream limits. The page size is small, so that revisions have to be fragmented.
const LIMITS: Limits = Limits {
    watchers: 8,
    page_bytes: 400,
};
/// Maximum number of pulls before a stream's task yields.
const MAX_PULLS_PER_PUMP: usize = 64;
/// The start revision of a watch that asks only for new events.
const FROM_NOW: i64 = 0;
/// The key-value clients write the keys `k/0` to `k/5`.
const KEY_COUNT: u64 = 6;
/// The maximum time that a client takes to read one response, at each of its speeds.
const FAST_READ_US: u64 = 3 * MS;
const SLOW_READ_US: u64 = 200 * MS;
const VERY_SLOW_READ_US: u64 = 900 * MS;

/// A client's watch, which is resumed with a new [`Watcher`] on each connection.
#[derive(Debug)]
struct Subscription {
    spec: WatchSpec,
    /// The revision at which to resume, or `FROM_NOW`.
    resume_revision: i64,
    /// Index in `Watchers::all` of the watcher on the current connection.
    watcher_index: Option<usize>,
}

/// One connection of a client to a member, with the server's side of the stream.
#[derive(Debug)]
pub(crate) struct Session {
    number: u64,
    node: u64,
    /// Identifies the node's process. It changes when the node restarts.
    generation: u64,
    stream: Stream,
    /// The newest published revision that the stream has been notified of.
    notified_revision: i64,
    /// Number of responses that were sent and have not reached the client.
    in_flight: usize,
    /// Number of watchers that the member has not finished registering.
    pending_registrations: usize,
    /// When the last response arrives. Later responses arrive after it, which keeps them in order.
    last_arrival: u64,
    /// When the stream's task is next scheduled to run.
    pump_at: Option<u64>,
    /// When the pending read from storage completes.
    storage_read_at: Option<u64>,
    /// Maximum time that the client takes to read one response.
    max_read_delay_us: u64,
}

impl Session {
    /// Whether the session has work left. `published` is `None` if its member is down.
    fn is_busy(&self, published: Option<i64>) -> bool {
        self.in_flight > 0
            || self.pending_registrations > 0
            || self.pump_at.is_some()
            || self.storage_read_at.is_some()
            || published.is_none_or(|revision| revision > self.notified_revision)
    }
}

#[derive(Debug)]
struct Client {
    session: Option<Session>,
    subscriptions: Vec<Subscription>,
}

#[derive(Debug)]
pub(crate) struct Watchers {
    rng: SimRng,
    clients: Vec<Client>,
    /// Every watcher of the run, including those of closed sessions. The checker reads this list.
    pub(crate) all: Vec<Watcher>,
    /// Number of sessions opened so far, which also numbers them.
    session_count: u64,
}

impl Watchers {
    pub(crate) fn new(mut rng: SimRng) -> Watchers {
        // No revision is known yet, so the first subscriptions start from now.
        let known_revision = 0;
        let mut clients = Vec::new();
        for _ in 0..CLIENT_COUNT {
            let count = rng.between(1, MAX_WATCHERS_PER_CLIENT);
            let subscriptions = (0..count)
                .map(|_| Subscription::random(&mut rng, known_revision))
                .collect();
            clients.push(Client {
                session: None,
                subscriptions,
            });
        }
        Watchers {
            clients,
            rng,
            all: Vec::new(),
            session_count: 0,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.clients.len()
    }

    fn current_session(&self, client: usize) -> Option<&Session> {
        self.clients.get(client)?.session.as_ref()
    }

    fn current_session_mut(&mut self, client: usize) -> Option<&mut Session> {
        self.clients.get_mut(client)?.session.as_mut()
    }

    fn session_if_open(&mut self, client: usize, session_number: u64) -> Option<&mut Session> {
        self.current_session_mut(client)
            .filter(|session| session.number == session_number)
    }

    /// Gives the client a new read speed. A draining client always reads quickly.
    fn vary_read_speed(&mut self, client: usize, is_draining: bool) {
        if let Some(session) = self
            .clients
            .get_mut(client)
            .and_then(|state| state.session.as_mut())
        {
            session.max_read_delay_us = match self.rng.below(6) {
                0 if !is_draining => VERY_SLOW_READ_US,
                1 if !is_draining => SLOW_READ_US,
                _ => FAST_READ_US,
            };
        }
    }

    /// Whether any watcher may still receive a response. `published` returns a node's published revision.
    pub(crate) fn is_busy(&self, published: impl Fn(u64) -> Option<i64>) -> bool {
        self.clients.iter().any(|client| match &client.session {
            Some(session) => session.is_busy(published(session.node)),
            // The client has yet to reconnect.
            None => true,
        })
    }

    /// Marks the watchers that are still open at the end of the run.
    pub(crate) fn finish(&mut self) {
        for client in &self.clients {
            for subscription in &client.subscriptions {
                if let Some(index) = subscription.watcher_index
                    && let Some(watcher) = self.all.get_mut(index)
                {
                    watcher.open = client.session.is_some();
                }
            }
        }
    }
}

impl Subscription {
    /// Creates a random subscription. `known_revision` is the newest revision that any client has seen, or 0
    /// at the start of the run.
    fn random(rng: &mut SimRng, known_revision: i64) -> Subscription {
        let (key, range_end) = random_key_range(rng);
        let resume_revision = random_start_revision(rng, known_revision);
        // One subscription in six ignores puts, and one in six ignores deletes.
        let filter = rng.below(6);
        Subscription {
            spec: WatchSpec {
                key,
                range_end,
                no_put: filter == 0,
                no_delete: filter == 1,
                prev_kv: rng.chance(500),
                fragment: rng.chance(400),
                progress_notify: rng.chance(500),
            },
            resume_revision,
            watcher_index: None,
        }
    }

    /// Advances the resume revision past `response`.
    fn advance(&mut self, response: &Response) {
        match &response.kind {
            ResponseKind::Created => {
                if self.resume_revision == FROM_NOW {
                    self.resume_revision = response.revision + 1;
                }
            }
            ResponseKind::Progress => {
                self.resume_revision = self.resume_revision.max(response.revision + 1);
            }
            ResponseKind::Events { events, fragment } => {
                let last_revision = events.last().map_or(0, |event| event.event.kv.mod_revision);
                if *fragment {
                    // The revision is incomplete, so a reconnection must request it again.
                    self.resume_revision = last_revision;
                } else {
                    self.resume_revision = last_revision + 1;
                }
            }
            ResponseKind::Canceled { compact_revision, .. } => {
                // A compaction has cancelled the watcher. The client's next step creates a new one, which
                // starts at the oldest revision that is left.
                self.watcher_index = None;
                self.resume_revision = (*compact_revision).max(self.resume_revision);
            }
            ResponseKind::Refused { .. } => {}
        }
    }
}

/// Picks the first key and the exclusive end of the range to watch.
fn random_key_range(rng: &mut SimRng) -> (Bytes, Bytes) {
    let key = |key_number: u64| Bytes::from(format!("k/{key_number}"));
    let start = rng.below(KEY_COUNT);
    match rng.below(4) {
        // All keys: `0` is the character after `/`.
        0 | 1 => ("k/".into(), "k0".into()),
        // An empty end selects a single key.
        2 => (key(start), Bytes::new()),
        // One to four consecutive keys.
        _ => (key(start), key(start + 1 + rng.below(4))),
    }
}

/// Picks the revision at which a new subscription starts.
fn random_start_revision(rng: &mut SimRng, known_revision: i64) -> i64 {
    let starts_from_now = rng.below(5) >= 2;
    if starts_from_now || known_revision <= 0 {
        return FROM_NOW;
    }
    // Start up to 30 revisions in the past, possibly at a compacted one, or up to 14 in the future.
    let offset = i64::try_from(rng.below(45)).unwrap_or(0) - 30;
    (known_revision + offset).max(1)
}

/// Performs a client's next action: connect, disconnect, replace a subscription, trigger a progress
/// notification, or nothing.
pub(crate) fn step_client(world: &mut World<'_, Chainfire>, client: usize) {
    let pause = world.service.watchers.rng.between(100, 900) * MS;
    world.schedule(world.now + pause, Event::Watch { client });
    let is_draining = world.service.clients.is_draining;
    if !is_connected(world, client) {
        drop_session(world, client);
        return connect(world, client);
    }
    create_missing_watchers(world, client);
    let watchers = &mut world.service.watchers;
    let percent_roll = watchers.rng.below(100);
    watchers.vary_read_speed(client, is_draining);
    match percent_roll {
        0..=9 if !is_draining => drop_session(world, client),
        10..=15 if !is_draining => replace_subscription(world, client),
        16..=45 => trigger_progress(world, client, ProgressKind::Requested),
        46..=65 => trigger_progress(world, client, ProgressKind::Periodic),
        _ => {}
    }
}

/// Returns the id of the watcher at `index` in `Watchers::all`. Ids start at 1.
fn watch_id_of(index: usize) -> i64 {
    i64::try_from(index).unwrap_or(0) + 1
}

/// The reverse of [`watch_id_of`]. Returns `None` for a response to the whole stream.
fn watcher_index_of(watch_id: i64) -> Option<usize> {
    usize::try_from(watch_id - 1).ok()
}

fn is_connected(world: &World<'_, Chainfire>, client: usize) -> bool {
    let Some(session) = world.service.watchers.current_session(client) else {
        return false;
    };
    let process_is_running =
        world.view(session.node).is_some() && world.generation(session.node) == session.generation;
    process_is_running && may_use_node(world, session.node)
}

/// A draining client avoids nodes that were removed from the cluster or have not joined it yet, because their
/// watchers would never catch up.
fn may_use_node(world: &World<'_, Chainfire>, node: u64) -> bool {
    !world.service.clients.is_draining || world.is_member(node)
}

/// Closes a client's connection. Responses in flight are lost.
fn drop_session(world: &mut World<'_, Chainfire>, client: usize) {
    let Some(client_state) = world.service.watchers.clients.get_mut(client) else {
        return;
    };
    if client_state.session.is_none() {
        return;
    }
    client_state.session = None;
    for subscription in &mut client_state.subscriptions {
        subscription.watcher_index = None;
    }
    world.faults.add_service_event("WatchBroken", 1);
}

fn connect(world: &mut World<'_, Chainfire>, client: usize) {
    let usable_nodes: Vec<u64> = world
        .running_nodes()
        .into_iter()
        .filter(|node| may_use_node(world, *node))
        .collect();
    let Some(node) = world.service.watchers.rng.pick(&usable_nodes).copied() else {
        return;
    };
    let Some(notified_revision) = world.view(node).map(|view| view.member.published()) else {
        return;
    };
    let generation = world.generation(node);
    let now = world.now;
    let watchers = &mut world.service.watchers;
    watchers.session_count += 1;
    let mut stream = Stream::new(LIMITS, notified_revision);
    if let Some(bug) = world.service.bug.and_then(crate::Bug::watch_stream_bug) {
        stream.plant(bug);
    }
    let session = Session {
        number: watchers.session_count,
        node,
        generation,
        stream,
        notified_revision,
        in_flight: 0,
        pending_registrations: 0,
        last_arrival: now,
        pump_at: None,
        storage_read_at: None,
        max_read_delay_us: FAST_READ_US,
    };
    if let Some(client_state) = watchers.clients.get_mut(client) {
        client_state.session = Some(session);
    }
    create_missing_watchers(world, client);
}

/// Creates a watcher for each of the client's subscriptions that has none on the current connection.
fn create_missing_watchers(world: &mut World<'_, Chainfire>, client: usize) {
    let Some(session) = world.service.watchers.current_session(client) else {
        return;
    };
    let node = session.node;
    let session_number = session.number;
    let Some(store_revision) = world.view(node).map(|view| view.member.revision()) else {
        return;
    };
    let now = world.now;
    let watchers = &mut world.service.watchers;
    let Some(client_state) = watchers.clients.get_mut(client) else {
        return;
    };

    // The member registers each watcher after a short delay. The events are scheduled after the loop, because
    // the loop borrows part of `world`.
    let mut registrations = Vec::new();
    let mut resumed_count = 0;
    for subscription in &mut client_state.subscriptions {
        if subscription.watcher_index.is_some() {
            continue;
        }
        let Some(session) = client_state.session.as_mut() else {
            continue;
        };
        let watcher_index = watchers.all.len();
        subscription.watcher_index = Some(watcher_index);
        let create = create_request(subscription, watch_id_of(watcher_index));
        if subscription.resume_revision > 0 {
            resumed_count += 1;
        }
        watchers.all.push(Watcher {
            spec: subscription.spec.clone(),
            node,
            session: session_number,
            start_revision: subscription.resume_revision,
            responses: Vec::new(),
            // `Watchers::finish` sets this for the watchers that are open at the end of the run.
            open: false,
        });
        // The server checks the client's permissions here. The simulation allows every watch.
        let permitted = Ok(());
        if let Some(registration) = session.stream.create(create, store_revision, permitted) {
            let run_at = now + watchers.rng.below(5 * MS);
            session.pending_registrations += 1;
            registrations.push((run_at, registration.watch_id));
        }
    }
    world.faults.add_service_event("WatchResumed", resumed_count);
    for (run_at, watch_id) in registrations {
        world.schedule(
            run_at,
            Event::WatcherRegistered {
                client,
                session: session_number,
                watch_id,
            },
        );
    }
    schedule_pump(world, client, now);
}

fn create_request(subscription: &Subscription, watch_id: i64) -> CreateWatcher {
    let spec = &subscription.spec;
    CreateWatcher {
        watch_id,
        filter: WatchFilter {
            keys: KeyRange::new(spec.key.clone(), spec.range_end.clone()),
            no_put: spec.no_put,
            no_delete: spec.no_delete,
        },
        start_revision: subscription.resume_revision,
        prev_kv: spec.prev_kv,
        fragment: spec.fragment,
        progress_notify: spec.progress_notify,
    }
}

/// Cancels one of the client's subscriptions, and replaces it with a new one.
fn replace_subscription(world: &mut World<'_, Chainfire>, client: usize) {
    let known_revision = world.service.clients.generator.known_revision;
    let watchers = &mut world.service.watchers;
    let Some(client_state) = watchers.clients.get_mut(client) else {
        return;
    };
    let count = client_state.subscriptions.len() as u64;
    let index = usize::try_from(watchers.rng.below(count)).unwrap_or(0);
    let new = Subscription::random(&mut watchers.rng, known_revision);
    let Some(subscription) = client_state.subscriptions.get_mut(index) else {
        return;
    };
    let old = std::mem::replace(subscription, new);
    if let Some(watcher_index) = old.watcher_index
        && let Some(session) = &mut client_state.session
    {
        session
            .stream
            .cancel(watch_id_of(watcher_index), session.notified_revision);
    }
    world.faults.add_service_event("WatchCancelled", 1);
    create_missing_watchers(world, client);
}

/// The cause of a progress notification.
#[derive(Clone, Copy)]
enum ProgressKind {
    Requested,
    Periodic,
}

fn trigger_progress(world: &mut World<'_, Chainfire>, client: usize, kind: ProgressKind) {
    let session = world.service.watchers.current_session(client);
    let revision = session
        .and_then(|session| world.view(session.node))
        .map(|view| view.member.revision());
    let session = world.service.watchers.current_session_mut(client);
    if let (Some(session), Some(revision)) = (session, revision) {
        match kind {
            ProgressKind::Requested => session.stream.request_progress(revision),
            ProgressKind::Periodic => session.stream.notify_progress(),
        }
    }
    schedule_pump(world, client, world.now);
}

/// Completes the registration of a watcher on its member.
pub(crate) fn on_registered(
    world: &mut World<'_, Chainfire>,
    client: usize,
    session_number: u64,
    watch_id: i64,
) {
    notify_published(world, client, session_number);
    if let Some(session) = world.service.watchers.session_if_open(client, session_number) {
        let notified_revision = session.notified_revision;
        session.pending_registrations -= 1;
        session.stream.confirm_registration(watch_id, notified_revision);
    }
    schedule_pump(world, client, world.now);
}

/// Runs after a member has processed its inbox. Wakes the member's streams if it has published new revisions.
pub(crate) fn after_round(world: &mut World<'_, Chainfire>, node: u64, at: u64) {
    let Some(published) = world.view(node).map(|view| view.member.published()) else {
        return;
    };
    for client in 0..world.service.watchers.count() {
        let session = world.service.watchers.current_session(client);
        if session.is_some_and(|session| session.node == node && session.notified_revision < published) {
            let run_at = at + world.service.watchers.rng.below(3 * MS);
            schedule_pump(world, client, run_at);
        }
    }
}

/// Schedules the stream's task to run at `at`, unless it is already scheduled for that time or earlier.
fn schedule_pump(world: &mut World<'_, Chainfire>, client: usize, at: u64) {
    let Some(session) = world.service.watchers.current_session_mut(client) else {
        return;
    };
    if session.pump_at.is_some_and(|scheduled| scheduled <= at) {
        return;
    }
    session.pump_at = Some(at);
    let session_number = session.number;
    world.schedule(
        at,
        Event::Pump {
            client,
            session: session_number,
        },
    );
}

/// Notifies a stream of newly published revisions, either one at a time or all at once. Returns the stream's
/// node, or `None` if the session or its process has ended.
fn notify_published(world: &mut World<'_, Chainfire>, client: usize, session_number: u64) -> Option<u64> {
    let session = world.service.watchers.session_if_open(client, session_number)?;
    let node = session.node;
    let generation = session.generation;
    let published = world.view(node).map(|view| view.member.published())?;
    if world.generation(node) != generation {
        return None;
    }
    let one_at_a_time = world.service.watchers.rng.chance(500);
    let session = world.service.watchers.session_if_open(client, session_number)?;
    while session.notified_revision < published {
        let last = if one_at_a_time {
            session.notified_revision + 1
        } else {
            published
        };
        // A mark tells the watchers that these revisions may have events for them.
        session.stream.mark_all(Mark {
            first: session.notified_revision + 1,
            last,
        });
        session.stream.set_published(last);
        session.notified_revision = last;
    }
    Some(node)
}

/// Runs a stream's task: pulls responses and sends them, until the stream is idle or too many are in flight.
pub(crate) fn pump(world: &mut World<'_, Chainfire>, client: usize, session_number: u64) {
    let now = world.now;
    let Some(session) = world.service.watchers.session_if_open(client, session_number) else {
        return;
    };
    // A scheduled event cannot be cancelled. If an earlier pump has replaced this one, it is no longer due.
    let is_due = session.pump_at.is_some_and(|at| at <= now);
    if !is_due {
        return;
    }
    session.pump_at = None;
    let Some(node) = notify_published(world, client, session_number) else {
        return;
    };
    if world.free_at(node) > now {
        let at = world.free_at(node);
        return schedule_pump(world, client, at);
    }
    for _ in 0..MAX_PULLS_PER_PUMP {
        let Some(member) = world.view(node).map(|view| view.member.clone()) else {
            return;
        };
        let Some(session) = world.service.watchers.session_if_open(client, session_number) else {
            return;
        };
        if session.in_flight >= MAX_RESPONSES_IN_FLIGHT {
            world.faults.add_service_event("WatchClientSlow", 1);
            return;
        }
        match session.stream.pull(&member) {
            Ok(PullOutcome::Response(response)) => send(world, client, session_number, response),
            Ok(PullOutcome::Again) => {}
            Ok(PullOutcome::Idle) => return schedule_storage_read(world, client, session_number),
            Err(error) => return world.fail(format!("a watch stream of node {node} failed: {error}")),
        }
    }
    // The stream has more to send, so yield and run again soon.
    schedule_pump(world, client, now + MS);
}

/// Schedules a read from storage if the stream needs one. The delay simulates the wait for a blocking thread.
fn schedule_storage_read(world: &mut World<'_, Chainfire>, client: usize, session_number: u64) {
    let now = world.now;
    let delay = world.service.watchers.rng.below(20 * MS);
    let Some(session) = world.service.watchers.session_if_open(client, session_number) else {
        return;
    };
    if session.stream.needs_storage() && session.storage_read_at.is_none() {
        session.storage_read_at = Some(now + delay);
        world.schedule(
            now + delay,
            Event::StorageReadDone {
                client,
                session: session_number,
            },
        );
    }
}

/// Completes a stream's read from storage, and sends the resulting page.
pub(crate) fn on_storage_read(world: &mut World<'_, Chainfire>, client: usize, session_number: u64) {
    let Some(session) = world.service.watchers.session_if_open(client, session_number) else {
        return;
    };
    session.storage_read_at = None;
    let node = session.node;
    if world.free_at(node) > world.now {
        // The process is busy or paused, so the read completes later.
        let at = world.free_at(node);
        if let Some(session) = world.service.watchers.session_if_open(client, session_number) {
            session.storage_read_at = Some(at);
        }
        return world.schedule(
            at,
            Event::StorageReadDone {
                client,
                session: session_number,
            },
        );
    }
    let Some(member) = world.view(node).map(|view| view.member.clone()) else {
        return;
    };
    let Some(session) = world.service.watchers.session_if_open(client, session_number) else {
        return;
    };
    if session.in_flight < MAX_RESPONSES_IN_FLIGHT {
        match session.stream.pull_stored(&member) {
            Ok(Some(response)) => {
                world.faults.add_service_event("WatchFromStorage", 1);
                send(world, client, session_number, response);
            }
            Ok(None) => {}
            Err(error) => return world.fail(format!("a watch stream of node {node} failed: {error}")),
        }
    }
    schedule_pump(world, client, world.now);
}

/// Puts a response in flight. It arrives after the earlier ones, plus the time that the client takes to read.
fn send(world: &mut World<'_, Chainfire>, client: usize, session_number: u64, response: Response) {
    const MIN_DELAY_US: u64 = 100;
    let now = world.now;
    let watchers = &mut world.service.watchers;
    let max_read_delay_us = watchers
        .session_if_open(client, session_number)
        .map_or(0, |session| session.max_read_delay_us);
    let delay = MIN_DELAY_US + watchers.rng.below(max_read_delay_us);
    let Some(session) = watchers.session_if_open(client, session_number) else {
        return;
    };
    session.in_flight += 1;
    session.last_arrival = session.last_arrival.max(now) + delay;
    let at = session.last_arrival;
    let response = Box::new(response);
    world.schedule(
        at,
        Event::WatchResponseArrived {
            client,
            session: session_number,
            response,
        },
    );
}

/// Delivers a response to its client, and records it for the checker.
pub(crate) fn on_response(
    world: &mut World<'_, Chainfire>,
    client: usize,
    session_number: u64,
    response: Response,
) {
    let now = world.now;
    // The trace is a checksum of the run, which detects nondeterminism.
    world.record_trace(&[
        client as u64,
        response.watch_id.cast_unsigned(),
        response.revision.cast_unsigned(),
    ]);
    let watchers = &mut world.service.watchers;
    let Some(session) = watchers.session_if_open(client, session_number) else {
        return;
    };
    session.in_flight -= 1;
    let Some(client_state) = watchers.clients.get_mut(client) else {
        return;
    };
    if let ResponseKind::Refused { reason } = response.kind {
        return world.fail(format!("a watcher was refused: {reason}"));
    }

    // A response is for one watcher, except for a stream-wide progress notification. That one is for every
    // watcher whose creation has been confirmed.
    let addressed_index = watcher_index_of(response.watch_id);
    let is_stream_wide = response.watch_id == NO_WATCHER && response.kind == ResponseKind::Progress;
    let mut is_delivered = false;
    for subscription in &mut client_state.subscriptions {
        let Some(watcher) = subscription
            .watcher_index
            .and_then(|index| watchers.all.get_mut(index))
        else {
            continue;
        };
        let is_confirmed = watcher
            .responses
            .iter()
            .any(|(_, received)| received.kind == ResponseKind::Created);
        if (is_stream_wide && is_confirmed) || subscription.watcher_index == addressed_index {
            watcher.responses.push((now, response.clone()));
            subscription.advance(&response);
            is_delivered = true;
        }
    }
    if is_delivered {
        world
            .faults
            .add_service_event(coverage_counter_name(&response.kind), 1);
    } else if let Some(index) = addressed_index
        && let Some(cancelled_watcher) = watchers.all.get_mut(index)
    {
        // The watcher was cancelled while the response was in flight. The checker must still see it.
        cancelled_watcher.responses.push((now, response));
    }
    schedule_pump(world, client, now);
}

fn coverage_counter_name(kind: &ResponseKind) -> &'static str {
    match kind {
        ResponseKind::Created => "WatchCreated",
        ResponseKind::Progress => "WatchProgress",
        ResponseKind::Events { fragment: true, .. } => "WatchFragment",
        ResponseKind::Events { fragment: false, .. } => "WatchEvents",
        ResponseKind::Canceled { .. } => "WatchCompacted",
        ResponseKind::Refused { .. } => "WatchRefused",
    }
}
