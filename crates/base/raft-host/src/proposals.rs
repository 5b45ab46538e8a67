//! Proposals that wait for their outcome, and the leader's memory of forwarded ones.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::host::RequestId;
use crate::{NodeId, ProposeError};

/// Forwarded proposals that a leader remembers per origin; older ones count as seen.
const SEEN_PER_ORIGIN: usize = 65_536;

/// An applied proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Its place in the log.
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    /// What this node's state machine answered.
    pub response: Bytes,
}

/// Identity of a proposal, carried by its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) seq: u64,
}

impl Origin {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.node, self.incarnation, self.seq]
            .iter()
            .flat_map(|n| n.to_le_bytes())
            .collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Origin> {
        let (node, rest) = bytes.split_first_chunk::<8>()?;
        let (incarnation, rest) = rest.split_first_chunk::<8>()?;
        let (seq, []) = rest.split_first_chunk::<8>()? else {
            return None;
        };
        Some(Origin {
            node: u64::from_le_bytes(*node),
            incarnation: u64::from_le_bytes(*incarnation),
            seq: u64::from_le_bytes(*seq),
        })
    }
}

struct Waiting {
    request: RequestId,
    deadline: u64,
    /// The term in whose leader's log it may stand. `None`: a snapshot may hide it, only its deadline ends it.
    term: Option<u64>,
    resend: Option<Resend>,
}

/// A forwarded proposal. The transport may lose it, and the leader ignores duplicates.
struct Resend {
    data: Bytes,
    due: u64,
    /// Doubles each time, so that a leader that is only slow gets few copies.
    pause: u64,
}

/// This node's proposals without an outcome yet.
///
/// A proposal is made in one term, by that term's leader or not at all. Terms only rise along the log: once an entry of
/// a later term is applied, what was not applied before it never will be.
#[derive(Default)]
pub(crate) struct Proposals {
    next_seq: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The newest term of which an entry was applied.
    reached: u64,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Notes a proposal that is made now, in `term`.
    pub(crate) fn add(&mut self, request: RequestId, term: u64, deadline: u64) -> u64 {
        self.next_seq += 1;
        let waiting = Waiting {
            request,
            deadline,
            term: Some(term),
            resend: None,
        };
        self.waiting.insert(self.next_seq, waiting);
        self.next_seq
    }

    /// Schedules a forwarded proposal to be sent again after `pause` ticks without an outcome.
    pub(crate) fn resend_after(&mut self, seq: u64, data: Bytes, now: u64, pause: u64) {
        if let Some(waiting) = self.waiting.get_mut(&seq) {
            let due = now + pause;
            waiting.resend = Some(Resend { data, due, pause });
        }
    }

    /// The proposals to send again now. Only those of `term`: a later leader would not recognise a duplicate.
    pub(crate) fn due(&mut self, term: u64, now: u64) -> Vec<(u64, Bytes)> {
        let mut due = Vec::new();
        for (seq, waiting) in &mut self.waiting {
            if let Some(resend) = &mut waiting.resend
                && waiting.term == Some(term)
                && resend.due <= now
            {
                resend.pause *= 2;
                resend.due = now + resend.pause;
                due.push((*seq, resend.data.clone()));
            }
        }
        due
    }

    pub(crate) fn take(&mut self, seq: u64) -> Option<RequestId> {
        self.waiting.remove(&seq).map(|w| w.request)
    }

    /// An entry of `term` is applied; returns the proposals that are dropped for good.
    pub(crate) fn reached(&mut self, term: u64) -> Vec<RequestId> {
        if term <= self.reached {
            return Vec::new();
        }
        self.reached = term;
        self.end(|made| made < term)
    }

    /// A snapshot whose last entry is of `term` took the place of entries; returns the proposals whose outcome cannot be
    /// known any more.
    pub(crate) fn jumped(&mut self, term: u64) -> Vec<RequestId> {
        self.reached = self.reached.max(term);
        let gone = self.end(|made| made < term);
        self.waiting.values_mut().for_each(|waiting| waiting.term = None);
        gone
    }

    fn end(&mut self, over: impl Fn(u64) -> bool) -> Vec<RequestId> {
        let ended = self
            .waiting
            .extract_if(.., |_, waiting| waiting.term.is_some_and(&over));
        ended.map(|(_, waiting)| waiting.request).collect()
    }

    pub(crate) fn expired(&mut self, now: u64) -> Vec<RequestId> {
        // Sequence numbers and deadlines grow together.
        let mut gone = Vec::new();
        while let Some(first) = self.waiting.first_entry() {
            if first.get().deadline > now {
                break;
            }
            gone.push(first.remove().request);
        }
        gone
    }
}

/// Which forwarded proposals a leader took in the term that it led last.
#[derive(Default)]
pub(crate) struct Forwarded {
    term: u64,
    seen: BTreeMap<(NodeId, u64), BTreeSet<u64>>,
}

/// What to do with a forwarded proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Propose it: it comes for the first time.
    Take,
    /// Tell the origin that it was not and will not be proposed.
    Refuse,
    /// Say nothing: a double, or nobody here can know what became of it.
    Ignore,
}

impl Forwarded {
    /// `leading` is the term that this node leads now, if it does. Whatever the verdict, a double of the same
    /// proposal will be ignored.
    pub(crate) fn judge(&mut self, origin: Origin, term: u64, leading: Option<u64>) -> Verdict {
        if let Some(led) = leading
            && led != self.term
        {
            self.term = led;
            self.seen.clear();
        }
        if term != self.term || term == 0 {
            return Verdict::Ignore;
        }
        let seen = self.seen.entry((origin.node, origin.incarnation)).or_default();
        let forgotten =
            seen.len() >= SEEN_PER_ORIGIN && seen.first().is_some_and(|first| origin.seq < *first);
        if forgotten || !seen.insert(origin.seq) {
            return Verdict::Ignore;
        }
        if seen.len() > SEEN_PER_ORIGIN {
            seen.pop_first();
        }
        if leading == Some(term) {
            Verdict::Take
        } else {
            Verdict::Refuse
        }
    }
}

/// What a waiting proposal hears when the leader refuses it.
pub(crate) fn refusal(busy: bool, leader: Option<NodeId>) -> ProposeError {
    if busy {
        ProposeError::Busy
    } else {
        ProposeError::NotLeader { leader }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(seq: u64) -> Origin {
        Origin {
            node: 2,
            incarnation: 1,
            seq,
        }
    }

    #[test]
    fn a_forwarded_proposal_is_taken_once_and_only_by_the_leader_of_its_term() {
        let mut forwarded = Forwarded::default();
        assert_eq!(forwarded.judge(origin(1), 0, None), Verdict::Ignore);
        assert_eq!(forwarded.judge(origin(1), 5, Some(5)), Verdict::Take);
        assert_eq!(forwarded.judge(origin(1), 5, Some(5)), Verdict::Ignore);
        for term in [4, 6] {
            assert_eq!(forwarded.judge(origin(2), term, Some(5)), Verdict::Ignore);
        }
        let restarted = Origin {
            incarnation: 2,
            ..origin(1)
        };
        let other_node = Origin { node: 3, ..origin(1) };
        assert_eq!(forwarded.judge(restarted, 5, Some(5)), Verdict::Take);
        assert_eq!(forwarded.judge(other_node, 5, Some(5)), Verdict::Take);

        // A refusal promises that the proposal is never applied, so a deposed leader must not refuse one that it took.
        assert_eq!(forwarded.judge(origin(1), 5, None), Verdict::Ignore);
        assert_eq!(forwarded.judge(origin(2), 5, None), Verdict::Refuse);
        assert_eq!(forwarded.judge(origin(1), 5, Some(6)), Verdict::Ignore);
    }

    #[test]
    fn a_proposal_that_the_leader_has_forgotten_is_not_taken_again() {
        let mut forwarded = Forwarded::default();
        for seq in 1..=SEEN_PER_ORIGIN as u64 + 1 {
            assert_eq!(forwarded.judge(origin(seq), 5, Some(5)), Verdict::Take);
        }
        for seq in [1, 2] {
            assert_eq!(forwarded.judge(origin(seq), 5, Some(5)), Verdict::Ignore);
        }
    }

    #[test]
    fn a_proposal_is_resent_only_in_its_term() {
        let mut proposals = Proposals::default();
        let seq = proposals.add(7, 5, 100);
        proposals.resend_after(seq, Bytes::new(), 0, 2);
        assert!(proposals.due(5, 1).is_empty());
        assert!(proposals.due(6, 2).is_empty());
        assert_eq!(proposals.due(5, 2), [(seq, Bytes::new())]);
    }

    #[test]
    fn a_proposal_counts_as_dropped_only_after_an_entry_of_a_later_term() {
        let mut proposals = Proposals::default();
        proposals.add(7, 5, 100);
        assert!(proposals.reached(5).is_empty());
        assert_eq!(proposals.reached(6), [7]);
    }

    #[test]
    fn a_proposal_that_a_snapshot_may_hide_never_counts_as_dropped() {
        let mut proposals = Proposals::default();
        proposals.add(7, 4, 100);
        proposals.add(8, 5, 100);
        assert_eq!(proposals.jumped(5), [7]);
        assert!(proposals.reached(6).is_empty());
        assert!(proposals.expired(99).is_empty());
        assert_eq!(proposals.expired(100), [8]);
    }
}
