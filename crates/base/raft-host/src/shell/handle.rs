//! [`HostHandle`], through which other threads use a running host.
//!
//! A *barrier* is a read-index request that concurrent readers share ([`HostHandle::read_barrier`]).

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use super::inbox::{Inbox, Request, SendError, Waiter};
use crate::barriers::{Admission, Barriers};
use crate::net::Link;
use crate::round::{CommandFilter, Input, RequestId};
use crate::{
    AppliedProposal, ConfChange, ConfChangeError, Fatal, GroupConfig, GroupId, LeaderInfo, Membership,
    NodeId, OpenError, PeerMessage, ProposeError, ReadError, Role, Status, TransferError,
};

/// The state that all clones of a [`HostHandle`] share.
pub(super) struct HandleState {
    pub(super) sync_latency: Arc<crate::log::SyncLatency>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) next_request_id: Arc<AtomicU64>,
    pub(super) barriers: Arc<Barriers>,
    pub(super) watches: Watches,
    pub(super) published: Arc<PublishedState>,
    pub(super) failed: watch::Receiver<Option<Fatal>>,
}

impl Drop for HandleState {
    fn drop(&mut self) {
        self.inbox.close();
    }
}

/// Host-wide state that the host thread publishes to its handles.
#[derive(Default)]
pub(super) struct PublishedState {
    /// The groups that this node leads, with their terms.
    pub(super) led_groups: RwLock<BTreeMap<GroupId, u64>>,
    pub(super) sleeping_groups: AtomicUsize,
    pub(super) ticks_stopped: AtomicBool,
    pub(super) late_ticks: AtomicU64,
}

impl PublishedState {
    pub(super) fn leads_any_group(&self) -> bool {
        self.led_groups.read().is_ok_and(|groups| !groups.is_empty())
    }

    pub(super) fn update_leader(&self, group: GroupId, info: LeaderInfo) {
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
pub(super) type Watches = Arc<RwLock<HashMap<GroupId, GroupWatch>>>;

#[derive(Clone)]
pub(super) struct GroupWatch {
    pub(super) leader: watch::Receiver<LeaderInfo>,
    pub(super) membership: watch::Receiver<Membership>,
}

/// A handle to a running host. It is cheap to clone and usable from any thread or async runtime. Dropping a
/// returned future discards the result but does not cancel the request.
#[derive(Clone)]
pub struct HostHandle {
    pub(super) inner: Arc<HandleState>,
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
        let id = self.next_request_id();
        self.read(Input::ReadIndex { group, id }).await
    }

    /// Like [`HostHandle::read_barrier`], for a reader that only some commands affect. It need not wait behind
    /// a slow entry for the others.
    pub async fn partial_read_barrier(
        &self,
        group: GroupId,
        is_affected_by: CommandFilter,
    ) -> Result<(), ReadError> {
        if !self.inner.barriers.is_sole_member(group) {
            let id = self.next_request_id();
            self.read(Input::PartialRead {
                group,
                id,
                is_affected_by,
            })
            .await?;
        }
        Ok(())
    }

    async fn read(&self, input: Input) -> Result<u64, ReadError> {
        let (tx, rx) = oneshot::channel();
        match self.send(Request::Input(input, Some(Waiter::Read(tx)))) {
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
                    self.inner.inbox.wake();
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
            Err(SendError::QueueFull) => Err(ConfChangeError::Dropped),
            Err(SendError::Stopped) => Err(ConfChangeError::Stopped),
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
    /// because the machine is overloaded.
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

    /// Hands a connection over to the host thread. It is closed if the queue is full or the host has stopped.
    pub(crate) fn attach(&self, link: Link) {
        let _ = self.send(Request::Attach(Box::new(link)));
    }

    /// Sends a message over the connection that was handed over for its receiver. It may be lost.
    pub(crate) fn send_to_peer(&self, message: PeerMessage) {
        let _ = self.send(Request::Send(Box::new(message)));
    }

    /// Reports that `node` is unreachable, so that the leader stops pipelining appends to it.
    pub fn report_unreachable(&self, node: NodeId) {
        // Losing this report only wastes bandwidth, and the next failed send repeats it.
        let _ = self.send(Request::Input(Input::Unreachable { node }, None));
    }

    /// Stops the host after the current round. Pending requests fail with `Stopped`. The channel from
    /// [`HostHandle::failed`] closes once the host has stopped.
    pub fn shutdown(&self) {
        self.inner.inbox.close();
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
        self.inner.inbox.send(request)
    }
}
