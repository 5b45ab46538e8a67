//! Tracks linearizable reads from their arrival until the state machine has applied their read index.
//! A *context* is the number that matches the leader's confirmation to its read-index request.
//!
//! ```text
//!   waiting --issue(context)--> in flight --confirm(index)--> confirmed --applied >= index--> done
//!    | ^                            |                             ^
//!    | '----------------------------'                             |
//!    |   leader or term changed, or timeout: needs a NEW context  |
//!    '------------------ the leader's lease is valid -------------'
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use crate::NodeId;
use crate::round::{CommandFilter, RequestId};

struct Read {
    request: RequestId,
    /// Set for a partial read, until it is known to be affected by an entry that is not applied yet.
    filter: Option<CommandFilter>,
    deadline: u64,
}

/// Reads that share one read-index request.
#[derive(Default)]
struct ReadIndexRequest {
    reads: Vec<Read>,
    /// The tick at which the request was sent.
    sent_at_tick: u64,
    /// The clock reading when the request was sent. A leader lease starts from it.
    sent_at_clock: Duration,
}

/// The members that were the first to confirm a read since the last tick.
#[derive(Default)]
pub(crate) struct ReadQuorum {
    pub(crate) members: Vec<NodeId>,
    /// Whether they are a quorum together with the leader.
    pub(crate) is_complete: bool,
}

impl ReadQuorum {
    pub(crate) fn clear(&mut self) {
        self.members.clear();
        self.is_complete = false;
    }
}

#[derive(Default)]
pub(crate) struct Reads {
    /// The context of the newest request.
    last_context: u64,
    /// Reads for which no request has been sent yet.
    waiting: Vec<Read>,
    /// Unconfirmed requests, keyed by context.
    in_flight: BTreeMap<u64, ReadIndexRequest>,
    /// Confirmed reads, keyed by the index that must be applied before they complete.
    confirmed: BTreeMap<u64, Vec<Read>>,
}

impl Reads {
    pub(crate) fn add(&mut self, request: RequestId, filter: Option<CommandFilter>, deadline: u64) {
        self.waiting.push(Read {
            request,
            filter,
            deadline,
        });
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty() && self.confirmed.is_empty()
    }

    /// Moves all waiting reads into a new request and returns its context, or `None` if no read is waiting.
    ///
    /// `reuse_context` gives the request the same context as the previous request. It is a deliberate bug,
    /// which a test turns on to prove that the simulator detects stale reads.
    pub(crate) fn issue(&mut self, now: u64, clock: Duration, reuse_context: bool) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }
        if !reuse_context {
            self.last_context += 1;
        }
        let reads = std::mem::take(&mut self.waiting);
        let index_request = self.in_flight.entry(self.last_context).or_default();
        index_request.reads.extend(reads);
        index_request.sent_at_tick = now;
        index_request.sent_at_clock = clock;
        Some(self.last_context)
    }

    /// Records that the leader confirmed `context` at `index`, and returns the clock reading at which the
    /// request was sent. Returns `None` for an invalidated context.
    pub(crate) fn confirm(&mut self, context: u64, index: u64) -> Option<Duration> {
        let index_request = self.in_flight.remove(&context)?;
        self.confirmed
            .entry(index)
            .or_default()
            .extend(index_request.reads);
        Some(index_request.sent_at_clock)
    }

    /// Confirms all waiting reads at `index` without a read-index request. The caller must be certain that
    /// this node is the leader.
    pub(crate) fn confirm_locally(&mut self, index: u64) {
        if !self.waiting.is_empty() {
            let reads = std::mem::take(&mut self.waiting);
            self.confirmed.entry(index).or_default().extend(reads);
        }
    }

    /// Invalidates every context after a change of leader or term. The reads are requested again under a new
    /// context.
    pub(crate) fn reset(&mut self) {
        for index_request in std::mem::take(&mut self.in_flight).into_values() {
            self.waiting.extend(index_request.reads);
        }
    }

    /// Invalidates the requests that were sent before the tick `sent_before`. Their reads are requested again
    /// under a new context.
    pub(crate) fn retry(&mut self, sent_before: u64) {
        let stale = self
            .in_flight
            .extract_if(.., |_, index_request| index_request.sent_at_tick < sent_before);
        for (_, index_request) in stale {
            self.waiting.extend(index_request.reads);
        }
    }

    /// Removes and returns the reads whose index has been applied, each with that index.
    pub(crate) fn take_completed(&mut self, applied: u64) -> Vec<(RequestId, u64)> {
        let mut completed = Vec::new();
        while let Some(first) = self.confirmed.first_entry() {
            let index = *first.key();
            if index > applied {
                break;
            }
            completed.extend(first.remove().into_iter().map(|r| (r.request, index)));
        }
        completed
    }

    /// Removes and returns the confirmed partial reads that need not wait, each with its index.
    /// `is_unaffected` gets a read's index and filter, once for each read.
    pub(crate) fn take_unaffected(
        &mut self,
        is_unaffected: impl Fn(u64, CommandFilter) -> bool,
    ) -> Vec<(RequestId, u64)> {
        let mut completed = Vec::new();
        for (index, reads) in &mut self.confirmed {
            let can_complete = |read: &mut Read| {
                read.filter
                    .take()
                    .is_some_and(|filter| is_unaffected(*index, filter))
            };
            completed.extend(
                reads
                    .extract_if(.., can_complete)
                    .map(|read| (read.request, *index)),
            );
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        completed
    }

    /// Removes and returns the reads whose deadline has passed, whichever stage they are in.
    pub(crate) fn take_expired(&mut self, now: u64) -> Vec<RequestId> {
        let mut timed_out = Vec::new();
        let mut take_expired_from = |reads: &mut Vec<Read>| {
            let expired = reads.extract_if(.., |read| read.deadline <= now);
            timed_out.extend(expired.map(|read| read.request));
        };
        take_expired_from(&mut self.waiting);
        for index_request in self.in_flight.values_mut() {
            take_expired_from(&mut index_request.reads);
        }
        for reads in self.confirmed.values_mut() {
            take_expired_from(reads);
        }

        self.in_flight
            .retain(|_, index_request| !index_request.reads.is_empty());
        self.confirmed.retain(|_, reads| !reads.is_empty());
        timed_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: u64 = 100;

    /// Issues a request at tick 0 and returns its context.
    fn issue(reads: &mut Reads) -> u64 {
        let reuse_context = false;
        reads.issue(0, Duration::ZERO, reuse_context).unwrap()
    }

    #[test]
    fn a_read_waits_for_its_own_confirmation_and_for_its_index() {
        let mut reads = Reads::default();
        // Reads 1 and 2 are in separate requests. Only the first is confirmed, at index 10.
        reads.add(1, None, DEADLINE);
        let first = issue(&mut reads);
        reads.add(2, None, DEADLINE);
        let second = issue(&mut reads);
        assert!(reads.confirm(first, 10).is_some());
        assert!(reads.take_completed(9).is_empty());
        assert_eq!(reads.take_completed(10), [(1, 10)]);

        // Read 3 is confirmed locally at index 11, and completes before read 2 is confirmed.
        reads.add(3, None, DEADLINE);
        reads.confirm_locally(11);
        assert!(reads.take_completed(10).is_empty());
        assert_eq!(reads.take_completed(11), [(3, 11)]);
        assert!(reads.confirm(second, 11).is_some());
        assert_eq!(reads.take_completed(11), [(2, 11)]);
    }

    #[test]
    fn a_late_confirmation_of_an_invalidated_context_completes_no_read() {
        let on_leader_change: fn(&mut Reads) = Reads::reset;
        let on_timeout: fn(&mut Reads) = |reads| reads.retry(1);
        for invalidate_contexts in [on_leader_change, on_timeout] {
            let mut reads = Reads::default();
            reads.add(1, None, DEADLINE);
            let old = issue(&mut reads);
            invalidate_contexts(&mut reads);
            let new = issue(&mut reads);
            assert_eq!(reads.confirm(old, 10), None);
            assert!(reads.take_completed(20).is_empty());
            assert!(reads.confirm(new, 20).is_some());
            assert_eq!(reads.take_completed(20), [(1, 20)]);
        }
    }
}
