//! Batches proposals while earlier ones are in flight, because a sync and a message cost about the same for
//! one entry as for fifty.
//!
//! A leader holds proposals until its last append is committed, and a follower until it next hears from the
//! leader. A client that waits for each result has nothing in flight, so it is never delayed. A batch is
//! submitted at the next tick at the latest, or when it would exceed [`crate::HostConfig::max_append_bytes`].

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft_engine::env::FileSystem;

use super::Group;
use crate::proposals::{Origin, RefusalReason};
use crate::round::{Output, Reply};
use crate::{AppliedProposal, ProposeError};

/// Proposals that have not been appended or forwarded yet.
#[derive(Default)]
pub(super) struct ProposalBatch {
    /// Each proposal's data, with the node and sequence number that identify it.
    proposals: Vec<(Origin, Bytes)>,
    bytes: u64,
    /// The only term in which they may be appended.
    term: u64,
    /// Whether this follower has forwarded proposals and has received no message since.
    pub(super) awaits_leader: bool,
}

impl<F: FileSystem> Group<F> {
    pub(super) fn add_to_batch(&mut self, origin: Origin, data: Bytes, out: &mut Output) {
        let term = self.node.raft.term;
        let bytes = data.len() as u64;
        if self.proposal_batch.term != term
            || self.proposal_batch.bytes + bytes > self.config.max_append_bytes
        {
            self.submit_batch(out);
        }
        self.proposal_batch.term = term;
        self.proposal_batch.bytes += bytes;
        self.proposal_batch.proposals.push((origin, data));
    }

    /// Whether a new proposal would wait in the batch until a message, a sync or a tick arrives.
    pub(crate) fn has_proposals_in_flight(&self) -> bool {
        let log = &self.node.raft.raft_log;
        if self.is_leader() {
            log.committed < log.last_index()
        } else {
            self.proposal_batch.awaits_leader
        }
    }

    /// Submits the batch, unless earlier proposals are still in flight.
    pub(super) fn submit_batch_if_idle(&mut self, out: &mut Output) {
        if !self.has_proposals_in_flight() {
            self.submit_batch(out);
        }
    }

    /// Appends, forwards or rejects all batched proposals.
    pub(super) fn submit_batch(&mut self, out: &mut Output) {
        if self.proposal_batch.proposals.is_empty() {
            return;
        }
        let ProposalBatch { proposals, term, .. } = std::mem::take(&mut self.proposal_batch);
        let raft = &self.node.raft;
        // Reject the batch if the term has changed, a leadership transfer is in progress or no leader is
        // known. The proposers then retry with the next leader.
        let can_submit = raft.term == term && raft.lead_transferee.is_none();
        let leader = match self.known_leader() {
            Some(leader) if can_submit => leader,
            _ => {
                for (origin, _) in proposals {
                    self.reject(origin, RefusalReason::NotLeader, out);
                }
                return;
            }
        };

        if self.is_leader() {
            self.append(&proposals, out);
        } else {
            // Only a term's leader accepts proposals from other nodes. So all of these are this node's own,
            // and the sequence number is enough to identify each.
            self.proposal_batch.awaits_leader = true;
            for (origin, data) in proposals {
                self.forward(leader, origin.seq, data, out);
            }
        }
    }

    fn append(&mut self, proposals: &[(Origin, Bytes)], out: &mut Output) {
        let entries = proposals.iter().map(|(origin, data)| Entry {
            context: origin.encode().into(),
            // A forwarded proposal is a slice of a whole network frame. Copy it, so that the entry cache does
            // not keep the frame alive.
            data: if self.is_own(*origin) {
                data.clone()
            } else {
                Bytes::copy_from_slice(data)
            },
            ..Entry::default()
        });
        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.config.node,
            entries: entries.collect(),
            ..Message::default()
        };
        let first_index = self.node.raft.raft_log.last_index() + 1;
        if self.node.raft.step(message).is_err() {
            for (origin, _) in proposals {
                self.reject(*origin, RefusalReason::Busy, out);
            }
            return;
        }
        for ((origin, _), index) in proposals.iter().zip(first_index..) {
            if origin.node != self.config.node {
                self.last_forwarded.insert(origin.node, index);
            }
        }
        if self.planted_bug_acknowledges_early() {
            self.acknowledge_before_commit(proposals, first_index, out);
        }
    }

    /// Names the followers on which a proposer waits to hear of a commit.
    pub(super) fn report_waiting_followers(&mut self, out: &mut Output) {
        out.waiting_followers.extend(self.last_forwarded.keys());
        let committed = self.node.raft.raft_log.committed;
        self.last_forwarded.retain(|_, index| *index > committed);
    }

    /// A deliberate bug, which only tests of the simulator enable: reports this node's proposals as applied
    /// as soon as they are appended.
    fn acknowledge_before_commit(
        &mut self,
        proposals: &[(Origin, Bytes)],
        first_index: u64,
        out: &mut Output,
    ) {
        for ((origin, _), index) in proposals.iter().zip(first_index..) {
            if self.is_own(*origin)
                && let Some(id) = self.proposals.take(origin.seq)
            {
                let applied = AppliedProposal {
                    index,
                    term: self.node.raft.term,
                    response: Bytes::new(),
                };
                out.replies.push(Reply::Proposed(id, Ok(applied)));
            }
        }
    }

    /// Tells the proposer, on this node or another, that its proposal will not be appended.
    fn reject(&mut self, origin: Origin, reason: RefusalReason, out: &mut Output) {
        if !self.is_own(origin) {
            self.send_refusal(origin, reason, out);
        } else if let Some(id) = self.proposals.take(origin.seq) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Dropped)));
        }
    }
}
