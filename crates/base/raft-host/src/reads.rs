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

use crate::round::RequestId;

struct Read {
    request: RequestId,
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

#[derive(Default)]
pub(crate) struct Reads {
    next_context: u64,
    /// Reads for which no request has been sent yet.
    waiting: Vec<Read>,
    /// Unconfirmed requests, keyed by context.
    in_flight: BTreeMap<u64, ReadIndexRequest>,
    /// Confirmed reads, keyed by the index that must be applied before they complete.
    confirmed: BTreeMap<u64, Vec<Read>>,
}

impl Reads {
    pub(crate) fn add(&mut self, request: RequestId, deadline: u64) {
        self.waiting.push(Read { request, deadline });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty() && self.confirmed.is_empty()
    }

    /// Moves all waiting reads into a new request and returns its context, or `None` if no read is waiting.
    /// `reuse_context` is set only by a test that plants this bug for the simulator to find.
    pub(crate) fn issue(&mut self, now: u64, clock: Duration, reuse_context: bool) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }
        if !reuse_context {
            self.next_context += 1;
        }
        let reads = std::mem::take(&mut self.waiting);
        let index_request = self.in_flight.entry(self.next_context).or_default();
        index_request.reads.extend(reads);
        index_request.sent_at_tick = now;
        index_request.sent_at_clock = clock;
        Some(self.next_context)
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

    /// Invalidates the requests that were sent before tick `before`. Their reads are requested again under a
    /// new context.
    pub(crate) fn retry(&mut self, before: u64) {
        let stale: Vec<u64> = self
            .in_flight
            .iter()
            .filter(|(_, index_request)| index_request.sent_at_tick < before)
            .map(|(context, _)| *context)
            .collect();
        for context in stale {
            if let Some(index_request) = self.in_flight.remove(&context) {
                self.waiting.extend(index_request.reads);
            }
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

    pub(crate) fn take_expired(&mut self, now: u64) -> Vec<RequestId> {
        let mut timed_out = Vec::new();
        let mut sweep = |reads: &mut Vec<Read>| {
            reads.retain(|r| {
                let keep = r.deadline > now;
                if !keep {
                    timed_out.push(r.request);
                }
                keep
            });
        };
        sweep(&mut self.waiting);
        self.in_flight
            .values_mut()
            .for_each(|index_request| sweep(&mut index_request.reads));
        self.confirmed.values_mut().for_each(&mut sweep);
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

    fn issue(reads: &mut Reads) -> u64 {
        reads.issue(0, Duration::ZERO, false).unwrap()
    }

    #[test]
    fn a_read_waits_for_its_own_confirmation_and_for_its_index() {
        let mut reads = Reads::default();
        reads.add(1, DEADLINE);
        let first = issue(&mut reads);
        reads.add(2, DEADLINE);
        let second = issue(&mut reads);
        assert!(reads.confirm(first, 10).is_some());
        assert!(reads.take_completed(9).is_empty());
        assert_eq!(reads.take_completed(10), [(1, 10)]);

        reads.add(3, DEADLINE);
        reads.confirm_locally(11);
        assert!(reads.take_completed(10).is_empty());
        assert_eq!(reads.take_completed(11), [(3, 11)]);
        assert!(reads.confirm(second, 11).is_some());
        assert_eq!(reads.take_completed(11), [(2, 11)]);
    }

    #[test]
    fn a_late_confirmation_of_an_invalidated_context_completes_no_read() {
        let causes: [fn(&mut Reads); 2] = [Reads::reset, |reads| reads.retry(1)];
        for invalidate_contexts in causes {
            let mut reads = Reads::default();
            reads.add(1, DEADLINE);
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
