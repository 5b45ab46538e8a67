//! Tracks linearizable reads from their arrival until the state machine has applied their read index.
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

use crate::host::RequestId;

struct Read {
    request: RequestId,
    deadline: u64,
}

/// Reads that share one read-index request.
#[derive(Default)]
struct Asked {
    reads: Vec<Read>,
    /// The tick at which the request was sent.
    at: u64,
    /// The clock reading when the request was sent. A leader lease starts from it.
    clock: Duration,
}

#[derive(Default)]
pub(crate) struct Reads {
    next_context: u64,
    /// Reads for which no request has been sent yet.
    waiting: Vec<Read>,
    /// Unconfirmed requests, keyed by context.
    asked: BTreeMap<u64, Asked>,
    /// Confirmed reads, keyed by the index that must be applied before they complete.
    known: BTreeMap<u64, Vec<Read>>,
}

impl Reads {
    pub(crate) fn add(&mut self, request: RequestId, deadline: u64) {
        self.waiting.push(Read { request, deadline });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.asked.is_empty() && self.known.is_empty()
    }

    /// Moves all waiting reads into a new request and returns its context, or `None` if no read is waiting.
    /// `reuse_context` is set only for a planted bug.
    pub(crate) fn issue(&mut self, now: u64, clock: Duration, reuse_context: bool) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }
        if !reuse_context {
            self.next_context += 1;
        }
        let reads = std::mem::take(&mut self.waiting);
        let asked = self.asked.entry(self.next_context).or_default();
        asked.reads.extend(reads);
        asked.at = now;
        asked.clock = clock;
        Some(self.next_context)
    }

    /// Records that the leader confirmed `context` at `index`, and returns the clock reading at which the
    /// request was sent. Returns `None` for an invalidated context.
    pub(crate) fn confirmed(&mut self, context: u64, index: u64) -> Option<Duration> {
        let asked = self.asked.remove(&context)?;
        self.known.entry(index).or_default().extend(asked.reads);
        Some(asked.clock)
    }

    /// Confirms all waiting reads at `index` without a read-index request. The caller must be certain that
    /// this node is the leader.
    pub(crate) fn certain(&mut self, index: u64) {
        if !self.waiting.is_empty() {
            let reads = std::mem::take(&mut self.waiting);
            self.known.entry(index).or_default().extend(reads);
        }
    }

    /// Invalidates every context after a change of leader or term. The reads are requested again under a new
    /// context.
    pub(crate) fn reset(&mut self) {
        for asked in std::mem::take(&mut self.asked).into_values() {
            self.waiting.extend(asked.reads);
        }
    }

    /// Invalidates the requests that were sent before tick `before`. Their reads are requested again under a
    /// new context.
    pub(crate) fn retry(&mut self, before: u64) {
        let stale: Vec<u64> = self
            .asked
            .iter()
            .filter(|(_, asked)| asked.at < before)
            .map(|(context, _)| *context)
            .collect();
        for context in stale {
            if let Some(asked) = self.asked.remove(&context) {
                self.waiting.extend(asked.reads);
            }
        }
    }

    /// Removes and returns the reads whose index has been applied.
    pub(crate) fn done(&mut self, applied: u64) -> Vec<(RequestId, u64)> {
        let mut done = Vec::new();
        while let Some(first) = self.known.first_entry() {
            let index = *first.key();
            if index > applied {
                break;
            }
            done.extend(first.remove().into_iter().map(|r| (r.request, index)));
        }
        done
    }

    pub(crate) fn expired(&mut self, now: u64) -> Vec<RequestId> {
        let mut gone = Vec::new();
        let mut sweep = |reads: &mut Vec<Read>| {
            reads.retain(|r| {
                let keep = r.deadline > now;
                if !keep {
                    gone.push(r.request);
                }
                keep
            });
        };
        sweep(&mut self.waiting);
        self.asked.values_mut().for_each(|asked| sweep(&mut asked.reads));
        self.known.values_mut().for_each(&mut sweep);
        self.asked.retain(|_, asked| !asked.reads.is_empty());
        self.known.retain(|_, reads| !reads.is_empty());
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issue(reads: &mut Reads) -> u64 {
        reads.issue(0, Duration::ZERO, false).unwrap()
    }

    #[test]
    fn a_read_waits_for_its_own_confirmation_and_for_its_index() {
        let mut reads = Reads::default();
        reads.add(1, 100);
        let first = issue(&mut reads);
        reads.add(2, 100);
        let second = issue(&mut reads);
        assert!(reads.confirmed(first, 10).is_some());
        assert!(reads.done(9).is_empty());
        assert_eq!(reads.done(10), [(1, 10)]);

        reads.add(3, 100);
        reads.certain(11);
        assert!(reads.done(10).is_empty());
        assert_eq!(reads.done(11), [(3, 11)]);
        assert!(reads.confirmed(second, 11).is_some());
        assert_eq!(reads.done(11), [(2, 11)]);
    }

    #[test]
    fn a_late_confirmation_of_a_void_context_answers_no_read() {
        let causes: [fn(&mut Reads); 2] = [Reads::reset, |reads| reads.retry(1)];
        for void_contexts in causes {
            let mut reads = Reads::default();
            reads.add(1, 100);
            let old = issue(&mut reads);
            void_contexts(&mut reads);
            let new = issue(&mut reads);
            assert_eq!(reads.confirmed(old, 10), None);
            assert!(reads.done(20).is_empty());
            assert!(reads.confirmed(new, 20).is_some());
            assert_eq!(reads.done(20), [(1, 20)]);
        }
    }
}
