//! Tracks this node's pending proposals and, on the leader, deduplicates forwarded proposals.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::host::RequestId;
use crate::{NodeId, ProposeError};

/// Maximum number of sequence numbers that a leader retains per origin. Older ones are treated as duplicates.
const SEEN_PER_ORIGIN: usize = 65_536;

/// The result of an applied proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Index of the proposal's log entry.
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    /// The response from this node's state machine.
    pub response: Bytes,
}

/// Identifies a proposal. It is stored in the proposal's log entry.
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
    /// The only term in which the proposal can enter the log. `None` once an installed snapshot may contain
    /// it; a later term then no longer proves that it was dropped.
    term: Option<u64>,
    resend: Option<Resend>,
}

/// Retransmission state of a forwarded proposal. The transport may lose the message, and the leader ignores
/// duplicates.
struct Resend {
    data: Bytes,
    due: u64,
    /// Doubles on each retransmission, so that a slow leader receives few duplicates.
    pause: u64,
}

/// This node's proposals that have no outcome yet.
///
/// A proposal is bound to one term: either that term's leader appends it, or it is never appended. Terms
/// never decrease along the log, so once an entry of a later term is applied, a proposal that is still
/// pending will never be applied.
#[derive(Default)]
pub(crate) struct Proposals {
    next_seq: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The highest term of any applied entry.
    reached: u64,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Registers a proposal made in `term` and returns its sequence number.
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

    /// Returns the proposals to retransmit now. Only proposals of `term` qualify, because the leader of a
    /// later term could not detect a duplicate.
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

    /// Records that an entry of `term` was applied. Returns the proposals of earlier terms, which will never
    /// be applied.
    pub(crate) fn reached(&mut self, term: u64) -> Vec<RequestId> {
        if term <= self.reached {
            return Vec::new();
        }
        self.reached = term;
        self.end(|made| made < term)
    }

    /// Records that a snapshot whose last entry is of `term` was installed. Returns the proposals of earlier
    /// terms, whose outcome can no longer be determined.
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
        // Deadlines increase with sequence numbers, so the expired proposals come first.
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

/// The forwarded proposals that this node has seen in the last term that it led.
#[derive(Default)]
pub(crate) struct Forwarded {
    term: u64,
    seen: BTreeMap<(NodeId, u64), BTreeSet<u64>>,
}

/// What to do with a forwarded proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Propose it, as it has not been seen before.
    Take,
    /// Tell the origin that it was not and will not be proposed.
    Refuse,
    /// Send no response, because it is a duplicate or this node cannot know its outcome.
    Ignore,
}

impl Forwarded {
    /// Decides how to handle a proposal that was forwarded for `term`. `leading` is the term that this node
    /// currently leads, if any. Once a proposal has been accepted or refused, its duplicates are ignored.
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

/// Returns the error for a proposal that the leader refused.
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

        // A refusal promises that the proposal is never applied, so a deposed leader must not refuse one that it accepted.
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
