//! Linearizable reads: which wait, which were asked for under which context, which are confirmed.
//!
//! ```text
//!   waiting --issue(context)--> asked --confirmed(index)--> known --applied >= index--> done
//!    | ^                          |                          ^
//!    | '--- leader or term changed, or no answer in time: a NEW context
//!    '----------------- the leader's lease holds ------------'
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use crate::host::RequestId;

struct Read {
    request: RequestId,
    deadline: u64,
}

/// Reads that were asked for together.
#[derive(Default)]
struct Asked {
    reads: Vec<Read>,
    /// Tick and clock of that moment.
    at: u64,
    clock: Duration,
}

#[derive(Default)]
pub(crate) struct Reads {
    next_context: u64,
    waiting: Vec<Read>,
    /// By context.
    asked: BTreeMap<u64, Asked>,
    /// Index -> reads.
    known: BTreeMap<u64, Vec<Read>>,
}

impl Reads {
    pub(crate) fn add(&mut self, request: RequestId, deadline: u64) {
        self.waiting.push(Read { request, deadline });
    }

    /// Whether nobody waits for a read.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.asked.is_empty() && self.known.is_empty()
    }

    /// A new context for all reads that wait, when any does.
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

    /// A leader confirmed `context` at `index`. Returns the clock's time at which it was asked; contexts that are void are ignored.
    pub(crate) fn confirmed(&mut self, context: u64, index: u64) -> Option<Duration> {
        let asked = self.asked.remove(&context)?;
        self.known.entry(index).or_default().extend(asked.reads);
        Some(asked.clock)
    }

    /// All that wait are answered as of `index`, without a question: this node certainly leads.
    pub(crate) fn certain(&mut self, index: u64) {
        if !self.waiting.is_empty() {
            let reads = std::mem::take(&mut self.waiting);
            self.known.entry(index).or_default().extend(reads);
        }
    }

    /// Leader or term changed: every context is void, its reads ask again under a new one.
    pub(crate) fn reset(&mut self) {
        for asked in std::mem::take(&mut self.asked).into_values() {
            self.waiting.extend(asked.reads);
        }
    }

    /// Reads asked before tick `before` without an answer ask again under a new context.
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

    /// Reads whose index has been applied.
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
