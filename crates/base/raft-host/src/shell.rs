//! Runs a [`Host`] on a dedicated thread, and provides [`HostHandle`] to communicate with it.
//!
//! A *round* is one call of [`Host::round`] with the queued inputs. A *barrier* is a read-index request that
//! concurrent readers share ([`HostHandle::read_barrier`]).
//!
//! The thread feeds the host a tick at a fixed interval. To save CPU time, it stops the ticks while every
//! group is idle and has no other member. Any input or new group starts the ticks again.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use crate::barriers::{Admission, Barriers, Reader};
use crate::error::panic_text;
use crate::host::Host;
use crate::round::{Input, Output, Reply, RequestId};
use crate::{
    AppliedProposal, ConfChange, ConfChangeError, Fatal, FileSystem, GroupConfig, GroupId, HostConfig,
    LeaderInfo, Membership, NodeId, OpenError, PeerMessage, ProposeError, ReadError, Role, Status,
    TransferError, Transport,
};

/// Maximum number of inputs per round, which bounds the size of one append.
const MAX_INPUTS_PER_ROUND: usize = 4096;

/// Opens the log and starts the host thread. The host runs until [`HostHandle::shutdown`] is called, every
/// handle is dropped, or a fatal error occurs.
pub fn start<F, T>(
    config: HostConfig,
    file_system: Arc<F>,
    transport: T,
    groups: Vec<GroupConfig>,
) -> Result<HostHandle, OpenError>
where
    F: FileSystem + 'static,
    T: Transport + 'static,
{
    let tick = config.tick;
    let queue_capacity = config.queue_capacity;
    let barriers = Arc::new(Barriers::new(queue_capacity));
    let next_request_id = Arc::new(AtomicU64::new(1));
    let uses_leases = config.lease_ticks > 0;
    let ids: Vec<GroupId> = groups.iter().map(|g| g.id).collect();
    let host = Host::open(config, file_system, groups)?;
    let sync_latency = host.sync_latency();

    let (sender, receiver) = sync_channel(queue_capacity);
    let (failed_sender, failed_receiver) = watch::channel(None);
    let watches = Arc::new(RwLock::new(HashMap::new()));
    let published = Arc::new(PublishedState::default());
    let mut host_thread = HostThread {
        host,
        receiver,
        dispatcher: OutputDispatcher {
            transport,
            leaders: BTreeMap::new(),
            memberships: BTreeMap::new(),
            waiters: HashMap::new(),
            published: published.clone(),
            barriers: barriers.clone(),
        },
        next_request_id: next_request_id.clone(),
        watches: watches.clone(),
        failed: failed_sender,
        trim_waiters: Vec::new(),
        clock_origin: uses_leases.then(Instant::now),
    };
    for id in ids {
        host_thread.create_watches(id);
    }
    std::thread::Builder::new()
        .name("raft-host".to_owned())
        .spawn(move || host_thread.run(tick))
        .map_err(|e| OpenError::Config(format!("no thread for the host: {e}")))?;

    let inner = HandleState {
        sender,
        next_request_id,
        barriers,
        watches,
        published,
        sync_latency,
        failed: failed_receiver,
    };
    Ok(HostHandle {
        inner: Arc::new(inner),
    })
}

/// A message from a handle to the host thread.
enum Request {
    /// An input for the next round. Inputs that get a reply come with a waiter.
    Input(Input, Option<Waiter>),
    Status(GroupId, oneshot::Sender<Option<Status>>),
    AddGroup(Box<GroupConfig>, oneshot::Sender<Result<(), OpenError>>),
    /// The reply says whether the group was removed.
    RemoveGroup(GroupId, oneshot::Sender<bool>),
    TrimLog(oneshot::Sender<()>),
    /// Wakes the thread because readers are waiting for a barrier.
    Wake,
    Shutdown,
}

/// Why a request could not be queued.
enum SendError {
    QueueFull,
    Stopped,
}

/// The channel on which a request's result is returned.
enum Waiter {
    Propose(oneshot::Sender<Result<AppliedProposal, ProposeError>>),
    Read(oneshot::Sender<Result<u64, ReadError>>),
    /// The callers of [`HostHandle::read_barrier`] that share one read-index request.
    Barrier(GroupId, Vec<Reader>),
    ConfChange(oneshot::Sender<Result<Membership, ConfChangeError>>),
    Transfer(oneshot::Sender<Result<(), TransferError>>),
}

/// The state that all clones of a [`HostHandle`] share.
struct HandleState {
    sync_latency: Arc<crate::log::SyncLatency>,
    sender: SyncSender<Request>,
    next_request_id: Arc<AtomicU64>,
    barriers: Arc<Barriers>,
    watches: Watches,
    published: Arc<PublishedState>,
    failed: watch::Receiver<Option<Fatal>>,
}

/// Host-wide state that the host thread publishes to its handles.
#[derive(Default)]
struct PublishedState {
    /// The groups that this node leads, with their terms.
    led_groups: RwLock<BTreeMap<GroupId, u64>>,
    sleeping_groups: AtomicUsize,
    ticks_stopped: AtomicBool,
    late_ticks: AtomicU64,
}

impl PublishedState {
    fn leads_any_group(&self) -> bool {
        self.led_groups.read().is_ok_and(|groups| !groups.is_empty())
    }

    fn update_leader(&self, group: GroupId, info: LeaderInfo) {
        let mut led_groups = self.led_groups.write().unwrap_or_else(PoisonError::into_inner);
        if info.role == Role::Leader {
            led_groups.insert(group, info.term);
        } else {
            led_groups.remove(&group);
        }
    }
}

/// The watch channels of each group. Only the host thread modifies the map, and the lock is held only for a
/// single map operation.
type Watches = Arc<RwLock<HashMap<GroupId, GroupWatch>>>;

#[derive(Clone)]
struct GroupWatch {
    leader: watch::Receiver<LeaderInfo>,
    membership: watch::Receiver<Membership>,
}

/// A handle to a running host. It is cheap to clone and usable from any thread or async runtime. Dropping a
/// returned future discards the result but does not cancel the request.
#[derive(Clone)]
pub struct HostHandle {
    inner: Arc<HandleState>,
}

impl std::fmt::Debug for HostHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostHandle").finish_non_exhaustive()
    }
}

impl HostHandle {
    /// Returns the median duration of recent log syncs, or the age of a sync that is stalled. Zero while the
    /// log is idle.
    pub fn sync_latency(&self) -> Duration {
        self.inner.sync_latency.current(Instant::now())
    }

    /// Proposes a command and waits until it is applied **on this node**. The response comes from this node's
    /// state machine. A follower forwards the proposal to the leader.
    pub async fn propose(&self, group: GroupId, data: Bytes) -> Result<AppliedProposal, ProposeError> {
        let (tx, rx) = oneshot::channel();
        let id = self.next_request_id();
        let request = Request::Input(Input::Propose { group, id, data }, Some(Waiter::Propose(tx)));
        match self.send(request) {
            Ok(()) => rx.await.unwrap_or(Err(ProposeError::Stopped)),
            Err(SendError::QueueFull) => Err(ProposeError::Busy),
            Err(SendError::Stopped) => Err(ProposeError::Stopped),
        }
    }

    /// Returns the read index for a linearizable read, on any member. When this returns, the local state
    /// machine has applied at least that index, which covers every write acknowledged before the call.
    pub async fn read_index(&self, group: GroupId) -> Result<u64, ReadError> {
        let (tx, rx) = oneshot::channel();
        let id = self.next_request_id();
        let request = Request::Input(Input::ReadIndex { group, id }, Some(Waiter::Read(tx)));
        match self.send(request) {
            Ok(()) => rx.await.unwrap_or(Err(ReadError::Stopped)),
            Err(SendError::QueueFull) => Err(ReadError::Busy),
            Err(SendError::Stopped) => Err(ReadError::Stopped),
        }
    }

    /// Like [`HostHandle::read_index`], but does not return the index. Concurrent callers share one request
    /// to the leader, and a group's sole member needs no request.
    pub async fn read_barrier(&self, group: GroupId) -> Result<(), ReadError> {
        match self.inner.barriers.admit(group) {
            Admission::Done(outcome) => outcome,
            Admission::Wait { outcome, wake_host } => {
                if wake_host {
                    // If the queue is full, the thread is awake anyway.
                    let _ = self.send(Request::Wake);
                }
                outcome.await.unwrap_or(Err(ReadError::Stopped))
            }
        }
    }

    /// Changes the membership. Must be called on the leader. Returns the membership after this node has
    /// applied the change; a joint change may not have finished yet (see [`Membership::outgoing`]).
    pub async fn conf_change(
        &self,
        group: GroupId,
        change: ConfChange,
    ) -> Result<Membership, ConfChangeError> {
        let (tx, rx) = oneshot::channel();
        let id = self.next_request_id();
        let request = Request::Input(
            Input::ConfChange { group, id, change },
            Some(Waiter::ConfChange(tx)),
        );
        match self.send(request) {
            Ok(()) => rx.await.unwrap_or(Err(ConfChangeError::Stopped)),
            Err(_) => Err(ConfChangeError::Stopped),
        }
    }

    /// Transfers leadership to the voter `to`. Must be called on the leader. Returns once `to` is the leader.
    pub async fn transfer_leader(&self, group: GroupId, to: NodeId) -> Result<(), TransferError> {
        let (tx, rx) = oneshot::channel();
        let id = self.next_request_id();
        let request = Request::Input(Input::Transfer { group, id, to }, Some(Waiter::Transfer(tx)));
        match self.send(request) {
            Ok(()) => rx.await.unwrap_or(Err(TransferError::Stopped)),
            Err(_) => Err(TransferError::Stopped),
        }
    }

    /// Returns a group's status, or `None` if the group does not run here or the host is stopped or
    /// overloaded.
    pub async fn status(&self, group: GroupId) -> Option<Status> {
        let (tx, rx) = oneshot::channel();
        self.send(Request::Status(group, tx)).ok()?;
        rx.await.ok().flatten()
    }

    /// Subscribes to changes of a group's leader and term, as this node sees them. `None` if the group does
    /// not run here.
    pub fn leader(&self, group: GroupId) -> Option<watch::Receiver<LeaderInfo>> {
        self.group_watch(group).map(|watch| watch.leader)
    }

    /// Returns the groups that this node believes it leads, sorted by id, each with its term.
    pub fn led_groups(&self) -> Vec<(GroupId, u64)> {
        let led_groups = self
            .inner
            .published
            .led_groups
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        led_groups.iter().map(|(group, term)| (*group, *term)).collect()
    }

    /// Returns the number of groups that were hibernating (idle, without heartbeats) after the last round.
    pub fn sleeping_groups(&self) -> usize {
        self.inner.published.sleeping_groups.load(Ordering::Relaxed)
    }

    /// Returns the number of ticks that were more than one tick late while this node led a group, usually
    /// because of a slow disk.
    pub fn late_ticks(&self) -> u64 {
        self.inner.published.late_ticks.load(Ordering::Relaxed)
    }

    /// Whether the host wakes up for ticks. The ticks stop while every group is idle and has no other member.
    pub fn is_ticking(&self) -> bool {
        !self.inner.published.ticks_stopped.load(Ordering::Relaxed)
    }

    /// Subscribes to a group's membership as applied on this node. `None` if the group does not run here.
    pub fn membership(&self, group: GroupId) -> Option<watch::Receiver<Membership>> {
        self.group_watch(group).map(|watch| watch.membership)
    }

    fn group_watch(&self, group: GroupId) -> Option<GroupWatch> {
        let watches = self.inner.watches.read().unwrap_or_else(PoisonError::into_inner);
        watches.get(&group).cloned()
    }

    /// Opens another group; see [`Host::add_group`].
    pub async fn add_group(&self, group: GroupConfig) -> Result<(), OpenError> {
        let stopped = || OpenError::Config("the raft host has stopped".to_owned());
        let (tx, rx) = oneshot::channel();
        self.send(Request::AddGroup(Box::new(group), tx))
            .map_err(|error| match error {
                SendError::QueueFull => {
                    OpenError::Config("too many requests are waiting; retry later".to_owned())
                }
                SendError::Stopped => stopped(),
            })?;
        rx.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Removes a group; see [`Host::remove_group`]. Returns false if the group has a leader, or the host is
    /// stopped or overloaded.
    pub async fn remove_group(&self, group: GroupId) -> bool {
        let (tx, rx) = oneshot::channel();
        match self.send(Request::RemoveGroup(group, tx)) {
            Ok(()) => rx.await.unwrap_or(false),
            Err(_) => false,
        }
    }

    /// Starts an election in `group` now. The request is dropped if the queue is full; the election timeout
    /// then starts the election.
    pub fn campaign(&self, group: GroupId) {
        let _ = self.send(Request::Input(Input::Campaign { group }, None));
    }

    /// Frees the disk space of old entries; see [`Input::TrimLog`]. Returns when that is done, or immediately
    /// if the host is overloaded.
    pub async fn trim_log(&self) {
        let (tx, rx) = oneshot::channel();
        let _ = self.send(Request::TrimLog(tx));
        // The host signals completion by dropping the sender.
        let _ = rx.await;
    }

    /// Passes a peer's message to the host. Returns false if it was dropped because the queue is full or the
    /// host has stopped. Raft treats that like any lost message.
    pub fn step(&self, message: PeerMessage) -> bool {
        self.send(Request::Input(Input::Peer(Box::new(message)), None))
            .is_ok()
    }

    /// Reports that `node` is unreachable, so that the leader stops pipelining appends to it.
    pub fn report_unreachable(&self, node: NodeId) {
        // Losing this report only wastes bandwidth, and the next failed send repeats it.
        let _ = self.send(Request::Input(Input::Unreachable { node }, None));
    }

    /// Stops the host after the current round. Pending requests fail with `Stopped`. The channel from
    /// [`HostHandle::failed`] closes once the host has stopped.
    pub fn shutdown(&self) {
        // Blocks only while the queue is full, and the host thread always drains it.
        let _ = self.inner.sender.send(Request::Shutdown);
    }

    /// Returns a channel that becomes `Some` on a fatal error, and closes when the host stops for any reason.
    pub fn failed(&self) -> watch::Receiver<Option<Fatal>> {
        self.inner.failed.clone()
    }

    fn next_request_id(&self) -> RequestId {
        self.inner.next_request_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Queues a request without blocking.
    fn send(&self, request: Request) -> Result<(), SendError> {
        self.inner.sender.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => SendError::QueueFull,
            TrySendError::Disconnected(_) => SendError::Stopped,
        })
    }
}

/// What the host thread has collected for one round.
#[derive(Default)]
struct RoundInputs {
    inputs: Vec<Input>,
    /// Whether `inputs` includes a tick.
    has_tick: bool,
    /// Whether a handle asked for a new group. That is work for the round, although it adds no input.
    has_new_group: bool,
    /// Whether the host stops after this round.
    is_last_round: bool,
}

/// Decides when the host gets its next tick.
struct TickTimer {
    interval: Duration,
    /// `None` while the timer is stopped.
    due_at: Option<Instant>,
}

impl TickTimer {
    fn start(interval: Duration) -> TickTimer {
        TickTimer {
            interval,
            due_at: Some(Instant::now() + interval),
        }
    }

    fn stop(&mut self) {
        self.due_at = None;
    }

    fn is_stopped(&self) -> bool {
        self.due_at.is_none()
    }

    fn restart(&mut self, now: Instant) {
        self.due_at = Some(now + self.interval);
    }

    fn time_until_due(&self) -> Duration {
        match self.due_at {
            Some(due_at) => due_at.saturating_duration_since(Instant::now()),
            None => Duration::MAX,
        }
    }

    fn is_due(&self) -> bool {
        self.due_at.is_some_and(|due_at| Instant::now() >= due_at)
    }

    /// Whether the tick is overdue by more than one interval.
    fn is_late(&self, now: Instant) -> bool {
        self.due_at.is_some_and(|due_at| now > due_at + self.interval)
    }

    /// Schedules the following tick. Ticks missed during a stall (a slow fsync, SIGSTOP) are not replayed,
    /// because a burst of ticks would trigger elections although all peers are healthy.
    fn advance(&mut self, now: Instant) {
        if let Some(due_at) = self.due_at {
            self.due_at = Some((due_at + self.interval).max(now));
        }
    }
}

/// The state owned by the host thread.
struct HostThread<F: FileSystem, T> {
    host: Host<F>,
    receiver: Receiver<Request>,
    dispatcher: OutputDispatcher<T>,
    next_request_id: Arc<AtomicU64>,
    watches: Watches,
    failed: watch::Sender<Option<Fatal>>,
    /// The callers of [`HostHandle::trim_log`] in this round. Dropping a sender wakes its caller.
    trim_waiters: Vec<oneshot::Sender<()>>,
    /// The zero point of the clock by which leader leases expire, or `None` if leases are disabled.
    clock_origin: Option<Instant>,
}

impl<F: FileSystem, T: Transport> HostThread<F, T> {
    fn run(mut self, tick_interval: Duration) {
        for (node, address) in self.host.addresses() {
            self.dispatcher.transport.peer_changed(node, Some(&address));
        }
        let mut timer = TickTimer::start(tick_interval);
        loop {
            let round = self.collect_inputs(&mut timer);
            match self.run_round(round.inputs) {
                Ok(output) => self.dispatcher.deliver(output),
                Err(fatal) => {
                    tracing::error!(what = %fatal.reason, "the raft host stops");
                    self.failed.send_replace(Some(fatal));
                    return;
                }
            }

            // Tell the callers of `trim_log` that the trim is done.
            self.trim_waiters.clear();
            if round.has_tick && !self.host.needs_ticks() {
                timer.stop();
            }
            let published = &self.dispatcher.published;
            published
                .ticks_stopped
                .store(timer.is_stopped(), Ordering::Relaxed);
            published
                .sleeping_groups
                .store(self.host.sleeping_groups(), Ordering::Relaxed);
            if round.is_last_round {
                return;
            }
        }
    }

    /// Runs one round. Output that need not wait for the log's fsync is delivered before that fsync, and the
    /// rest is returned.
    fn run_round(&mut self, inputs: Vec<Input>) -> Result<Output, Fatal> {
        let mut before_sync = |output: &mut Output| self.dispatcher.deliver(std::mem::take(output));
        // The underlying libraries can panic (raft-engine does so on a failed fsync). A panic must stop the
        // host like any other fatal error, so that callers are not left waiting.
        match catch_unwind(AssertUnwindSafe(|| self.host.round(inputs, &mut before_sync))) {
            Ok(result) => result,
            Err(panic) => Err(Fatal {
                reason: panic_text(&*panic),
            }),
        }
    }

    /// Creates the watch channels through which handles observe a group.
    fn create_watches(&mut self, id: GroupId) {
        let (tx, leader) = watch::channel(self.host.leader(id).unwrap_or_default());
        self.dispatcher.leaders.insert(id, tx);
        let members = self.host.membership(id).cloned().unwrap_or_default();
        let (tx, membership) = watch::channel(members);
        self.dispatcher.memberships.insert(id, tx);
        let mut watches = self.watches.write().unwrap_or_else(PoisonError::into_inner);
        watches.insert(id, GroupWatch { leader, membership });
    }

    fn add_group(&mut self, group: GroupConfig) -> Result<(), OpenError> {
        let id = group.id;
        self.host.add_group(group)?;
        self.create_watches(id);
        let members = self.host.membership(id).cloned().unwrap_or_default();
        for member in members.members {
            self.dispatcher
                .transport
                .peer_changed(member.id, Some(&member.address));
        }
        Ok(())
    }

    /// Returns whether the group was removed. A group that still has a leader is not removed. A fatal error
    /// during removal is reported by the next round.
    fn remove_group(&mut self, id: GroupId) -> bool {
        let Ok(Some(replies)) = self.host.remove_group(id) else {
            return false;
        };
        self.dispatcher.barriers.clear_single_member(std::iter::once(id));
        self.dispatcher.leaders.remove(&id);
        self.dispatcher.published.update_leader(id, LeaderInfo::default());
        self.dispatcher.memberships.remove(&id);
        self.watches
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&id);
        self.dispatcher.deliver(Output {
            replies,
            ..Output::default()
        });
        true
    }

    /// Waits for a request or the next tick, then collects the inputs of one round.
    fn collect_inputs(&mut self, timer: &mut TickTimer) -> RoundInputs {
        let mut round = RoundInputs::default();
        let wait = if self.dispatcher.barriers.any_due() {
            Duration::ZERO
        } else {
            timer.time_until_due()
        };
        match self.receiver.recv_timeout(wait) {
            Ok(first_request) => self.drain_queue(first_request, &mut round),
            Err(RecvTimeoutError::Timeout) => {}
            // Every handle has been dropped.
            Err(RecvTimeoutError::Disconnected) => {
                round.is_last_round = true;
                return round;
            }
        }

        round.has_tick = timer.is_due();
        self.add_barrier_requests(&mut round.inputs, round.has_tick);

        // The clock is read only now, after all requests have arrived. With an earlier reading, a request
        // could be served under a leader lease that had already expired when the request arrived.
        let now = Instant::now();
        let has_new_work = round.has_new_group || !round.inputs.is_empty();
        if has_new_work && timer.is_stopped() {
            timer.restart(now);
        }
        if let Some(origin) = self.clock_origin {
            round.inputs.push(Input::Clock(now - origin));
        }

        if round.has_tick {
            round.inputs.push(Input::Tick);
            let published = &self.dispatcher.published;
            if timer.is_late(now) && published.leads_any_group() {
                published.late_ticks.fetch_add(1, Ordering::Relaxed);
            }
            timer.advance(now);
        }
        round
    }

    /// Handles `first_request` and the requests queued behind it, until the round is full or the host is
    /// told to stop.
    fn drain_queue(&mut self, first_request: Request, round: &mut RoundInputs) {
        self.handle_request(first_request, round);
        while !round.is_last_round && round.inputs.len() < MAX_INPUTS_PER_ROUND {
            let Ok(request) = self.receiver.try_recv() else {
                return;
            };
            self.handle_request(request, round);
        }
    }

    /// Answers a request at once, or adds it to `round`. A failure to send a reply is ignored, because it
    /// means that the caller has stopped waiting.
    fn handle_request(&mut self, request: Request, round: &mut RoundInputs) {
        match request {
            Request::Input(input, waiter) => {
                if let (Some(id), Some(waiter)) = (input.request_id(), waiter) {
                    self.dispatcher.waiters.insert(id, waiter);
                }
                round.inputs.push(input);
            }
            Request::Status(group, reply) => drop(reply.send(self.host.status(group))),
            Request::AddGroup(group, reply) => {
                round.has_new_group = true;
                drop(reply.send(self.add_group(*group)));
            }
            Request::RemoveGroup(group, reply) => drop(reply.send(self.remove_group(group))),
            Request::TrimLog(done) => {
                self.trim_waiters.push(done);
                round.inputs.push(Input::TrimLog);
            }
            Request::Wake => {}
            Request::Shutdown => round.is_last_round = true,
        }
    }

    /// Requests one read index for each group's waiting readers. Readers normally wait until the group's
    /// previous request has completed, but not beyond the next tick.
    fn add_barrier_requests(&mut self, inputs: &mut Vec<Input>, is_tick_due: bool) {
        for (group, readers) in self.dispatcher.barriers.take_due(is_tick_due) {
            let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
            self.dispatcher
                .waiters
                .insert(id, Waiter::Barrier(group, readers));
            inputs.push(Input::ReadIndex { group, id });
        }
    }
}

/// Delivers a round's output to the transport, the watch channels and the waiting callers.
struct OutputDispatcher<T> {
    transport: T,
    leaders: BTreeMap<GroupId, watch::Sender<LeaderInfo>>,
    memberships: BTreeMap<GroupId, watch::Sender<Membership>>,
    waiters: HashMap<RequestId, Waiter>,
    published: Arc<PublishedState>,
    barriers: Arc<Barriers>,
}

impl<T> Drop for OutputDispatcher<T> {
    fn drop(&mut self) {
        self.barriers.stop();
    }
}

impl<T: Transport> OutputDispatcher<T> {
    /// Whether this node leads the group and is its only member.
    fn leads_as_sole_member(&self, group: GroupId) -> bool {
        let is_leader = |leader: &watch::Sender<LeaderInfo>| leader.borrow().role == Role::Leader;
        let has_one_member = |membership: &watch::Sender<Membership>| {
            let membership = membership.borrow();
            membership.members.len() == 1 && membership.outgoing.is_empty()
        };
        self.leaders.get(&group).is_some_and(is_leader)
            && self.memberships.get(&group).is_some_and(has_one_member)
    }

    fn deliver(&mut self, output: Output) {
        let has_no_messages = output.messages.is_empty();
        self.require_barriers_again(&output);

        for (node, address) in &output.addresses {
            self.transport.peer_changed(*node, address.as_deref());
        }
        for message in output.messages {
            self.transport.send(message);
        }
        for (group, from) in output.unknown_groups {
            self.transport.unknown_group(group, from);
        }
        for (group, members) in output.memberships {
            if let Some(watch) = self.memberships.get(&group) {
                watch.send_replace(members);
            }
        }
        for (group, info) in output.leaders {
            self.published.update_leader(group, info);
            if let Some(watch) = self.leaders.get(&group) {
                watch.send_replace(info);
            }
        }
        self.answer_waiters(output.replies, has_no_messages);
    }

    /// Reads skip the barrier while this node is a group's only member. A message, a new membership or a new
    /// leader suggests that another node takes part, so the reads of such a group need a barrier again. This
    /// must happen before any of `output` becomes visible.
    fn require_barriers_again(&self, output: &Output) {
        let sending = output.messages.iter().map(|message| message.group);
        let reconfigured = output.memberships.iter().map(|(group, _)| *group);
        let elected = output.leaders.iter().map(|(group, _)| *group);
        self.barriers
            .clear_single_member(sending.chain(reconfigured).chain(elected));
    }

    /// Passes each reply to its caller. `has_no_messages` is set if the same output sent nothing to any peer.
    fn answer_waiters(&mut self, replies: Vec<Reply>, has_no_messages: bool) {
        for reply in replies {
            // A send fails only if the caller has stopped waiting.
            match (self.waiters.remove(&reply.id()), reply) {
                (Some(Waiter::Propose(tx)), Reply::Proposed(_, result)) => drop(tx.send(result)),
                (Some(Waiter::Read(tx)), Reply::Read(_, result)) => drop(tx.send(result)),
                (Some(Waiter::Barrier(group, readers)), Reply::Read(_, result)) => {
                    // Later reads may skip the barrier if this node is alone in the group. A node that still
                    // sends messages to a peer does not count as alone.
                    let is_sole_member =
                        result.is_ok() && has_no_messages && self.leads_as_sole_member(group);
                    self.barriers.complete_request(group, is_sole_member);
                    let outcome = result.map(|_read_index| ());
                    for reader in readers {
                        let _ = reader.send(outcome.clone());
                    }
                }
                (Some(Waiter::ConfChange(tx)), Reply::ConfChanged(_, result)) => drop(tx.send(result)),
                (Some(Waiter::Transfer(tx)), Reply::Transferred(_, result)) => drop(tx.send(result)),
                // Nobody waits for this reply.
                _ => {}
            }
        }
    }
}
