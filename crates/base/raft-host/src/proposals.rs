//! Tracks this node's pending proposals and, on the leader, deduplicates forwarded proposals.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::round::RequestId;
use crate::{NodeId, ProposeError};

/// Maximum number of sequence numbers that a leader retains per proposing process. A number below the
/// retained range is treated as a duplicate.
const MAX_SEEN_PER_ORIGIN: usize = 65_536;

/// Identifies a proposal. It is stored in the proposal's log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    /// A random number that identifies one start of the node's process. It is needed because `seq` starts
    /// again at 1 after a restart.
    pub(crate) incarnation: u64,
    /// The proposal's sequence number in that process.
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
        let (seq, rest) = rest.split_first_chunk::<8>()?;
        if !rest.is_empty() {
            return None;
        }
        Some(Origin {
            node: u64::from_le_bytes(*node),
            incarnation: u64::from_le_bytes(*incarnation),
            seq: u64::from_le_bytes(*seq),
        })
    }
}

struct PendingProposal {
    request: RequestId,
    /// The tick at which the proposal times out.
    deadline: u64,
    /// The only term in which the proposal can enter the log.
    ///
    /// `None` after a snapshot was accepted that may contain the proposal. This node never sees the entries
    /// inside a snapshot, so it can no longer conclude from a later term that the proposal was dropped.
    term: Option<u64>,
    /// Set if the proposal was forwarded to the leader.
    resend: Option<Resend>,
}

/// Retransmission state of a forwarded proposal. The transport may lose the message, and the leader ignores
/// duplicates.
struct Resend {
    data: Bytes,
    due_at: u64,
    /// Doubles on each retransmission, so that a slow leader receives few duplicates.
    backoff_ticks: u64,
}

/// This node's proposals that have no outcome yet.
///
/// A proposal is bound to one term: either that term's leader appends it, or it is never appended. Terms
/// never decrease along the log, so once an entry of a later term is applied, a proposal that is still
/// pending will never be applied.
#[derive(Default)]
pub(crate) struct Proposals {
    /// The sequence number of the newest proposal.
    last_seq: u64,
    /// Keyed by sequence number.
    pending: BTreeMap<u64, PendingProposal>,
    /// The highest term of any applied entry.
    applied_term: u64,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Registers a proposal made in `term` and returns its sequence number.
    pub(crate) fn add(&mut self, request: RequestId, term: u64, deadline: u64) -> u64 {
        self.last_seq += 1;
        let proposal = PendingProposal {
            request,
            deadline,
            term: Some(term),
            resend: None,
        };
        self.pending.insert(self.last_seq, proposal);
        self.last_seq
    }

    /// Schedules a forwarded proposal to be sent again after `backoff_ticks` ticks without an outcome.
    pub(crate) fn resend_after(&mut self, seq: u64, data: Bytes, now: u64, backoff_ticks: u64) {
        if let Some(proposal) = self.pending.get_mut(&seq) {
            let due_at = now + backoff_ticks;
            proposal.resend = Some(Resend {
                data,
                due_at,
                backoff_ticks,
            });
        }
    }

    /// Returns the sequence number and data of each proposal to retransmit now. Only proposals of `term`
    /// qualify, because the leader of a later term could not detect a duplicate.
    pub(crate) fn due_for_resend(&mut self, term: u64, now: u64) -> Vec<(u64, Bytes)> {
        let mut due = Vec::new();
        for (seq, proposal) in &mut self.pending {
            if let Some(resend) = &mut proposal.resend
                && proposal.term == Some(term)
                && resend.due_at <= now
            {
                resend.backoff_ticks *= 2;
                resend.due_at = now + resend.backoff_ticks;
                due.push((*seq, resend.data.clone()));
            }
        }
        due
    }

    pub(crate) fn take(&mut self, seq: u64) -> Option<RequestId> {
        self.pending.remove(&seq).map(|proposal| proposal.request)
    }

    /// Records that an entry of `term` was applied. Returns the proposals of earlier terms, which will never
    /// be applied.
    pub(crate) fn on_entry_applied(&mut self, term: u64) -> Vec<RequestId> {
        if term <= self.applied_term {
            return Vec::new();
        }
        self.applied_term = term;
        self.take_older_than(term)
    }

    /// Records that a snapshot whose last entry is of `term` will be installed. Returns the proposals of
    /// earlier terms, whose outcome can no longer be determined.
    pub(crate) fn on_snapshot_accepted(&mut self, term: u64) -> Vec<RequestId> {
        self.applied_term = self.applied_term.max(term);
        let removed = self.take_older_than(term);
        // The snapshot may contain any of the remaining proposals; see `PendingProposal::term`.
        for proposal in self.pending.values_mut() {
            proposal.term = None;
        }
        removed
    }

    /// Removes the proposals that are bound to a term before `term`.
    fn take_older_than(&mut self, term: u64) -> Vec<RequestId> {
        let is_older = |proposal: &PendingProposal| proposal.term.is_some_and(|bound_term| bound_term < term);
        let removed = self.pending.extract_if(.., |_, proposal| is_older(proposal));
        removed.map(|(_, proposal)| proposal.request).collect()
    }

    pub(crate) fn take_expired(&mut self, now: u64) -> Vec<RequestId> {
        // Deadlines increase with sequence numbers, so the expired proposals come first.
        let mut requests = Vec::new();
        while let Some(first) = self.pending.first_entry() {
            if first.get().deadline > now {
                break;
            }
            requests.push(first.remove().request);
        }
        requests
    }
}

/// The forwarded proposals that this node has seen in the last term that it led.
#[derive(Default)]
pub(crate) struct ForwardDeduplicator {
    /// The last term that this node led, or 0 if it has led none since it started.
    last_led_term: u64,
    /// The sequence numbers seen from each node and incarnation.
    seen: BTreeMap<(NodeId, u64), BTreeSet<u64>>,
}

/// What to do with a forwarded proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardAction {
    /// Propose it, as it has not been seen before.
    Accept,
    /// Tell the origin that it was not and will not be proposed.
    Refuse,
    /// Send no response, because it is a duplicate or this node cannot know its outcome.
    Ignore,
}

impl ForwardDeduplicator {
    /// Decides how to handle a proposal that was forwarded for `proposal_term`. `leader_term` is the term
    /// that this node currently leads, if any. Once a proposal has been accepted or refused, its duplicates
    /// are ignored.
    pub(crate) fn decide(
        &mut self,
        origin: Origin,
        proposal_term: u64,
        leader_term: Option<u64>,
    ) -> ForwardAction {
        if let Some(current_term) = leader_term
            && current_term != self.last_led_term
        {
            self.last_led_term = current_term;
            self.seen.clear();
        }

        // For any other term, this node has no record of whether the proposal was appended.
        let is_tracked_term = proposal_term == self.last_led_term && proposal_term != 0;
        if !is_tracked_term {
            return ForwardAction::Ignore;
        }

        let seen = self.seen.entry((origin.node, origin.incarnation)).or_default();
        let may_be_evicted =
            seen.len() >= MAX_SEEN_PER_ORIGIN && seen.first().is_some_and(|oldest| origin.seq < *oldest);
        if may_be_evicted || seen.contains(&origin.seq) {
            return ForwardAction::Ignore;
        }
        seen.insert(origin.seq);
        if seen.len() > MAX_SEEN_PER_ORIGIN {
            seen.pop_first();
        }

        let is_still_leader = leader_term == Some(proposal_term);
        if is_still_leader {
            ForwardAction::Accept
        } else {
            ForwardAction::Refuse
        }
    }
}

/// Why a forwarded proposal is not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalReason {
    Busy,
    NotLeader,
}

/// Returns the error for a proposal that the leader refused.
pub(crate) fn refusal_error(busy: bool, leader: Option<NodeId>) -> ProposeError {
    if busy {
        ProposeError::Busy
    } else {
        ProposeError::NotLeader { leader }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: u64 = 5;
    const REQUEST: RequestId = 7;
    const OTHER_REQUEST: RequestId = 8;
    const DEADLINE: u64 = 100;
    /// Values for the `leader_term` of `ForwardDeduplicator::decide`.
    const LEADING: Option<u64> = Some(TERM);
    const NOT_LEADING: Option<u64> = None;

    fn origin(seq: u64) -> Origin {
        Origin {
            node: 2,
            incarnation: 1,
            seq,
        }
    }

    #[test]
    fn a_forwarded_proposal_is_accepted_once_and_only_by_the_leader_of_its_term() {
        let mut deduplicator = ForwardDeduplicator::default();
        // A node that has never led knows no proposal's outcome.
        assert_eq!(
            deduplicator.decide(origin(1), 0, NOT_LEADING),
            ForwardAction::Ignore
        );

        // The leader accepts a proposal once, and only for its own term.
        assert_eq!(
            deduplicator.decide(origin(1), TERM, LEADING),
            ForwardAction::Accept
        );
        assert_eq!(
            deduplicator.decide(origin(1), TERM, LEADING),
            ForwardAction::Ignore
        );
        for term in [TERM - 1, TERM + 1] {
            assert_eq!(
                deduplicator.decide(origin(2), term, LEADING),
                ForwardAction::Ignore
            );
        }

        // The same sequence number from another process is a different proposal.
        let restarted = Origin {
            incarnation: 2,
            ..origin(1)
        };
        let other_node = Origin { node: 3, ..origin(1) };
        assert_eq!(
            deduplicator.decide(restarted, TERM, LEADING),
            ForwardAction::Accept
        );
        assert_eq!(
            deduplicator.decide(other_node, TERM, LEADING),
            ForwardAction::Accept
        );

        // A refusal promises that the proposal is never applied. A deposed leader therefore refuses only
        // proposal 2, and not proposal 1, which it has accepted.
        assert_eq!(
            deduplicator.decide(origin(1), TERM, NOT_LEADING),
            ForwardAction::Ignore
        );
        assert_eq!(
            deduplicator.decide(origin(2), TERM, NOT_LEADING),
            ForwardAction::Refuse
        );

        // When the node leads a later term, it ignores the proposals of the earlier term.
        assert_eq!(
            deduplicator.decide(origin(1), TERM, Some(TERM + 1)),
            ForwardAction::Ignore
        );
    }

    #[test]
    fn an_evicted_proposal_is_not_accepted_again() {
        let mut deduplicator = ForwardDeduplicator::default();
        for seq in 1..=MAX_SEEN_PER_ORIGIN as u64 + 1 {
            assert_eq!(
                deduplicator.decide(origin(seq), TERM, LEADING),
                ForwardAction::Accept
            );
        }
        // Number 1 has been evicted, and number 2 is the oldest that is retained.
        for seq in [1, 2] {
            assert_eq!(
                deduplicator.decide(origin(seq), TERM, LEADING),
                ForwardAction::Ignore
            );
        }
    }

    #[test]
    fn a_proposal_is_resent_only_in_its_term() {
        let mut proposals = Proposals::default();
        let seq = proposals.add(REQUEST, TERM, DEADLINE);
        let now = 0;
        let backoff_ticks = 2;
        let due_at = now + backoff_ticks;
        proposals.resend_after(seq, Bytes::new(), now, backoff_ticks);
        assert!(proposals.due_for_resend(TERM, due_at - 1).is_empty());
        assert!(proposals.due_for_resend(TERM + 1, due_at).is_empty());
        assert_eq!(proposals.due_for_resend(TERM, due_at), [(seq, Bytes::new())]);
    }

    #[test]
    fn a_proposal_counts_as_dropped_only_after_an_entry_of_a_later_term() {
        let mut proposals = Proposals::default();
        proposals.add(REQUEST, TERM, DEADLINE);
        assert!(proposals.on_entry_applied(TERM).is_empty());
        assert_eq!(proposals.on_entry_applied(TERM + 1), [REQUEST]);
    }

    #[test]
    fn a_proposal_that_a_snapshot_may_contain_never_counts_as_dropped() {
        let mut proposals = Proposals::default();
        proposals.add(REQUEST, TERM - 1, DEADLINE);
        proposals.add(OTHER_REQUEST, TERM, DEADLINE);
        assert_eq!(proposals.on_snapshot_accepted(TERM), [REQUEST]);
        assert!(proposals.on_entry_applied(TERM + 1).is_empty());
        assert!(proposals.take_expired(DEADLINE - 1).is_empty());
        assert_eq!(proposals.take_expired(DEADLINE), [OTHER_REQUEST]);
    }
}
