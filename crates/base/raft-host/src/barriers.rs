//! Read barriers shared by all waiting readers of a group. A reader waits at a barrier until this node has
//! applied every write that completed before the reader arrived.
//!
//! Readers register here from any thread. The host thread, which runs the Raft groups, takes them in batches
//! and sends one read-index request for each batch.
//!
//! Normally one request is in flight per group. Readers that arrive in the meantime share the next request,
//! which is sent when the previous one completes or at the next tick of Raft's timer. A reader never joins a
//! request that was sent before it arrived, because that request's index could miss a write that completed in
//! between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use crate::{GroupId, ReadError};

pub(crate) type Reader = oneshot::Sender<Result<(), ReadError>>;

#[derive(Default)]
struct GroupReaders {
    /// Readers that will share the next request.
    waiting: Vec<Reader>,
    /// Number of read-index requests in flight.
    in_flight: usize,
}

#[derive(Default)]
struct State {
    /// Holds only groups that have readers, so that the host thread never iterates over idle groups.
    groups: BTreeMap<GroupId, GroupReaders>,
    /// Groups in which this node is the only member and has confirmed a read as leader. The node applies
    /// every entry before any client learns of it, so the state machine is always current and reads need no
    /// barrier.
    single_member_groups: BTreeSet<GroupId>,
    stopped: bool,
}

/// Whether a reader can proceed at once or has to wait.
pub(crate) enum Admission {
    Done(Result<(), ReadError>),
    Wait {
        outcome: oneshot::Receiver<Result<(), ReadError>>,
        /// Whether the caller must wake the host thread. That is unnecessary if the group has an earlier
        /// reader or request, because the thread then checks the group anyway.
        wake_host: bool,
    },
}

/// Barrier state shared by the host thread and its handles.
pub(crate) struct Barriers {
    state: Mutex<State>,
    /// Maximum number of readers that wait for a group's next request.
    max_waiting: usize,
}

impl Barriers {
    pub(crate) fn new(max_waiting: usize) -> Self {
        Self {
            state: Mutex::default(),
            max_waiting,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the reads of group `id` need no barrier.
    pub(crate) fn is_sole_member(&self, id: GroupId) -> bool {
        self.state().single_member_groups.contains(&id)
    }

    /// Registers a reader of group `id`.
    pub(crate) fn admit(&self, id: GroupId) -> Admission {
        let mut state = self.state();
        if state.stopped {
            return Admission::Done(Err(ReadError::Stopped));
        }
        if state.single_member_groups.contains(&id) {
            return Admission::Done(Ok(()));
        }
        let group = state.groups.entry(id).or_default();
        if group.waiting.len() >= self.max_waiting {
            return Admission::Done(Err(ReadError::Busy));
        }
        let wake_host = group.waiting.is_empty() && group.in_flight == 0;
        let (reader, outcome) = oneshot::channel();
        group.waiting.push(reader);
        Admission::Wait { outcome, wake_host }
    }

    /// Whether [`Self::take_due`] would return readers even without a tick.
    pub(crate) fn any_due(&self) -> bool {
        let state = self.state();
        let mut groups = state.groups.values();
        groups.any(|group| group.in_flight == 0 && !group.waiting.is_empty())
    }

    /// Removes and returns the readers for which a read index must be requested now. On a tick (`ticked`),
    /// they no longer wait for an earlier request to complete.
    pub(crate) fn take_due(&self, ticked: bool) -> Vec<(GroupId, Vec<Reader>)> {
        let mut due = Vec::new();
        for (id, group) in &mut self.state().groups {
            if (ticked || group.in_flight == 0) && !group.waiting.is_empty() {
                group.in_flight += 1;
                due.push((*id, std::mem::take(&mut group.waiting)));
            }
        }
        due
    }

    /// Records that a request has completed. `is_sole_member` is true if it succeeded and this node is the
    /// group's only member.
    pub(crate) fn complete_request(&self, id: GroupId, is_sole_member: bool) {
        let mut state = self.state();
        let Some(group) = state.groups.get_mut(&id) else {
            return;
        };
        group.in_flight -= 1;
        if group.in_flight == 0 && group.waiting.is_empty() {
            state.groups.remove(&id);
        }
        if is_sole_member {
            state.single_member_groups.insert(id);
        } else {
            state.single_member_groups.remove(&id);
        }
    }

    /// Makes reads of `groups` wait for a barrier again. Skipping the barrier is safe only while no other
    /// node takes part. So call this before sending any message of a group, and before publishing any change
    /// of its members or leader.
    pub(crate) fn clear_single_member(&self, groups: impl Iterator<Item = GroupId>) {
        let mut state = self.state();
        for id in groups {
            state.single_member_groups.remove(&id);
        }
    }

    /// Fails all current and future readers.
    pub(crate) fn stop(&self) {
        let mut state = self.state();
        state.stopped = true;
        // This drops the senders of the waiting readers, which fails them.
        state.groups.clear();
        state.single_member_groups.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = 1;
    const ON_TICK: bool = true;
    const BETWEEN_TICKS: bool = false;

    /// Admits a reader that must wait, and returns whether it has to wake the host thread.
    fn admit_wakes_host(barriers: &Barriers) -> bool {
        match barriers.admit(GROUP) {
            Admission::Wait { wake_host, .. } => wake_host,
            Admission::Done(outcome) => panic!("the reader did not wait: {outcome:?}"),
        }
    }

    fn take_due_count(barriers: &Barriers, ticked: bool) -> usize {
        let due = barriers.take_due(ticked);
        due.iter().map(|(_, readers)| readers.len()).sum()
    }

    #[test]
    fn readers_that_arrive_during_a_request_share_the_next() {
        let barriers = Barriers::new(10);
        // The first reader gets a request of its own.
        assert!(admit_wakes_host(&barriers));
        assert_eq!(take_due_count(&barriers, BETWEEN_TICKS), 1);
        // Two more arrive while that request is in flight.
        assert!(!admit_wakes_host(&barriers));
        assert!(!admit_wakes_host(&barriers));
        assert!(!barriers.any_due());
        assert_eq!(take_due_count(&barriers, BETWEEN_TICKS), 0);
        // When it completes, both are due together.
        let is_sole_member = false;
        barriers.complete_request(GROUP, is_sole_member);
        assert!(barriers.any_due());
        assert_eq!(take_due_count(&barriers, BETWEEN_TICKS), 2);
    }

    #[test]
    fn an_unanswered_request_delays_others_until_the_tick() {
        let max_waiting = 1;
        let barriers = Barriers::new(max_waiting);
        // The first reader's request is never answered. The second reader waits, and a third is one too many.
        admit_wakes_host(&barriers);
        take_due_count(&barriers, BETWEEN_TICKS);
        admit_wakes_host(&barriers);
        assert!(matches!(
            barriers.admit(GROUP),
            Admission::Done(Err(ReadError::Busy))
        ));
        assert_eq!(take_due_count(&barriers, ON_TICK), 1);
    }

    #[test]
    fn a_sole_member_skips_the_barrier_until_it_has_a_peer_or_stops() {
        let barriers = Barriers::new(10);
        // One read waits at the barrier and is confirmed. The next one then proceeds at once.
        let confirm = || {
            assert!(admit_wakes_host(&barriers));
            take_due_count(&barriers, BETWEEN_TICKS);
            let is_sole_member = true;
            barriers.complete_request(GROUP, is_sole_member);
            assert!(matches!(barriers.admit(GROUP), Admission::Done(Ok(()))));
        };
        confirm();
        barriers.clear_single_member([GROUP].into_iter());
        confirm();
        barriers.stop();
        assert!(matches!(
            barriers.admit(GROUP),
            Admission::Done(Err(ReadError::Stopped))
        ));
    }
}
