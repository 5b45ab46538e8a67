//! The queue of requests to the host thread. It wakes the thread only when that has an effect, because a
//! wake-up costs more than most requests.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use crate::barriers::Reader;
use crate::net::Link;
use crate::round::Input;
use crate::{
    AppliedProposal, ConfChangeError, GroupConfig, GroupId, Membership, OpenError, PeerMessage, ProposeError,
    ReadError, Status, TransferError,
};

/// Proposals of this total size wake the thread even if their groups are busy, so that large appends overlap.
const WAKE_BYTES: usize = 512 << 10;

/// A message from a handle to the host thread.
pub(super) enum Request {
    /// An input for the next round. Inputs that get a reply come with a waiter.
    Input(Input, Option<Waiter>),
    Status(GroupId, oneshot::Sender<Option<Status>>),
    AddGroup(Box<GroupConfig>, oneshot::Sender<Result<(), OpenError>>),
    /// The reply says whether the group was removed.
    RemoveGroup(GroupId, oneshot::Sender<bool>),
    TrimLog(oneshot::Sender<()>),
    /// Hands a connection to a peer over to the thread.
    Attach(Box<Link>),
    /// A message that was queued before the connection to its receiver was handed over.
    Send(Box<PeerMessage>),
}

/// Why a request could not be queued.
pub(super) enum SendError {
    QueueFull,
    Stopped,
}

/// The channel on which a request's result is returned.
pub(super) enum Waiter {
    Propose(oneshot::Sender<Result<AppliedProposal, ProposeError>>),
    Read(oneshot::Sender<Result<u64, ReadError>>),
    /// The callers of [`HostHandle::read_barrier`] that share one read-index request.
    Barrier(GroupId, Vec<Reader>),
    ConfChange(oneshot::Sender<Result<Membership, ConfChangeError>>),
    Transfer(oneshot::Sender<Result<(), TransferError>>),
}

#[derive(Default)]
struct State {
    requests: Vec<Request>,
    proposed_bytes: usize,
    /// Whether the thread waits for events, and nobody has woken it yet.
    is_waiting: bool,
    /// Whether the thread must run a round before it waits again.
    needs_round: bool,
    /// The groups whose proposals need not wake the thread. The end of their earlier proposals will.
    batching_groups: Vec<GroupId>,
    is_closed: bool,
}

pub(super) struct Inbox {
    state: Mutex<State>,
    capacity: usize,
    waker: mio::Waker,
}

impl Inbox {
    pub(super) fn new(capacity: usize, waker: mio::Waker) -> Inbox {
        Inbox {
            state: Mutex::default(),
            capacity,
            waker,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request without blocking.
    pub(super) fn send(&self, request: Request) -> Result<(), SendError> {
        let mut state = self.state();
        if state.is_closed {
            return Err(SendError::Stopped);
        }
        if state.requests.len() >= self.capacity {
            return Err(SendError::QueueFull);
        }
        let mut can_wait = false;
        if let Request::Input(Input::Propose { group, data, .. }, _) = &request {
            state.proposed_bytes += data.len();
            can_wait = state.is_waiting
                && state.proposed_bytes < WAKE_BYTES
                && state.batching_groups.binary_search(group).is_ok();
        }
        state.requests.push(request);
        if !can_wait {
            self.wake_locked(state);
        }
        Ok(())
    }

    /// Makes the thread run a round.
    pub(super) fn wake(&self) {
        self.wake_locked(self.state());
    }

    fn wake_locked(&self, mut state: MutexGuard<'_, State>) {
        state.needs_round = true;
        let was_waiting = std::mem::take(&mut state.is_waiting);
        drop(state);
        if was_waiting {
            // Writing to an open eventfd does not fail.
            let _ = self.waker.wake();
        }
    }

    /// Refuses all further requests. The thread stops after it has handled those that are queued.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.is_closed = true;
        self.wake_locked(state);
    }

    /// Announces that the thread is about to wait for events. Returns false if it must not.
    pub(super) fn begin_wait(&self, batching_groups: &BTreeSet<GroupId>) -> bool {
        let mut state = self.state();
        if state.needs_round {
            return false;
        }
        state.batching_groups.clear();
        state.batching_groups.extend(batching_groups);
        state.is_waiting = true;
        true
    }

    /// Moves the queued requests into `requests`, which must be empty. Returns whether more can follow.
    pub(super) fn receive(&self, requests: &mut Vec<Request>) -> bool {
        let mut state = self.state();
        std::mem::swap(&mut state.requests, requests);
        state.proposed_bytes = 0;
        state.is_waiting = false;
        state.needs_round = false;
        !state.is_closed
    }
}
