//! Handles client requests to a group: proposals, reads, leadership transfers and membership changes.
//!
//! The caller names a request by its [`RequestId`]. Between nodes and in the log, it is identified by its
//! [`Origin`]: the node, a sequence number, and the *incarnation*, which differs for each start of the node's
//! process. `now` and all deadlines are in ticks.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use raft_engine::env::FileSystem;

use super::{Group, PendingConfChange, PendingLeaderTransfer};
use crate::proposals::{ForwardAction, Origin, RefusalReason, refusal_error};
use crate::round::{CommandFilter, Output, Reply, RequestId};
use crate::wire::{Body, Forward, MemberRecord, MembershipRecord, PeerMessage, Refuse};
use crate::{ConfChange, ConfChangeError, NodeId, Peer, ProposeError, TransferError};

impl<F: FileSystem> Group<F> {
    pub(crate) fn propose(&mut self, id: RequestId, data: Bytes, now: u64, out: &mut Output) {
        if let Err(error) = self.check_proposal(data.len()) {
            out.replies.push(Reply::Proposed(id, Err(error)));
            return;
        }
        let term = self.node.raft.term;
        let seq = self
            .proposals
            .add(id, term, now + self.config.request_timeout_ticks);
        if !self.is_leader() {
            // The proposal will be forwarded to the leader, and that message may be lost.
            let resend_ticks = (self.config.election_ticks as u64).div_ceil(2);
            self.proposals.resend_after(seq, data.clone(), now, resend_ticks);
        }
        let origin = self.own_origin(seq);
        self.add_to_batch(origin, data, out);
    }

    fn check_proposal(&self, bytes: usize) -> Result<(), ProposeError> {
        let limit = self.config.max_proposal_bytes;
        if bytes > limit {
            return Err(ProposeError::TooBig { bytes, limit });
        }
        if self.proposals.len() >= self.config.max_pending {
            return Err(ProposeError::Busy);
        }
        if self.known_leader().is_none() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }

    /// Returns the identity of this process's request number `seq`.
    fn own_origin(&self, seq: u64) -> Origin {
        Origin {
            node: self.config.node,
            incarnation: self.config.incarnation,
            seq,
        }
    }

    pub(super) fn forward(&self, to: NodeId, seq: u64, data: Bytes, out: &mut Output) {
        let body = Body::Forward(Forward {
            term: self.node.raft.term,
            incarnation: self.config.incarnation,
            seq,
            data,
        });
        out.messages.push(self.message(to, body));
    }

    /// Retransmits forwarded proposals that may have been lost, for example while the connection to the
    /// leader was being reopened.
    pub(super) fn resend_forwarded(&mut self, now: u64, out: &mut Output) {
        if self.is_leader() {
            return;
        }
        let Some(leader) = self.known_leader() else {
            return;
        };
        for (seq, data) in self.proposals.due_for_resend(self.node.raft.term, now) {
            self.forward(leader, seq, data, out);
        }
    }

    /// Handles a proposal forwarded by a follower.
    pub(super) fn handle_forward(&mut self, from: NodeId, forward: Forward, out: &mut Output) {
        let origin = Origin {
            node: from,
            incarnation: forward.incarnation,
            seq: forward.seq,
        };
        let led_term = self.is_leader().then_some(self.node.raft.term);
        match self.forward_deduplicator.decide(origin, forward.term, led_term) {
            // It is a duplicate, or this node cannot know whether it was appended.
            ForwardAction::Ignore => {}
            ForwardAction::Refuse => self.send_refusal(origin, RefusalReason::NotLeader, out),
            // The wire format has no reason for "too big", so that is reported as `Busy`.
            ForwardAction::Accept if forward.data.len() > self.config.max_proposal_bytes => {
                self.send_refusal(origin, RefusalReason::Busy, out)
            }
            ForwardAction::Accept => self.add_to_batch(origin, forward.data, out),
        }
    }

    pub(super) fn send_refusal(&self, origin: Origin, reason: RefusalReason, out: &mut Output) {
        let refusal = Refuse {
            incarnation: origin.incarnation,
            seq: origin.seq,
            busy: reason == RefusalReason::Busy,
        };
        out.messages
            .push(self.message(origin.node, Body::Refuse(refusal)));
    }

    /// Handles the leader's refusal of a proposal from this node.
    pub(super) fn handle_refusal(&mut self, refuse: &Refuse, out: &mut Output) {
        // Sequence numbers restart with the process, so a refusal from before a restart would hit another
        // proposal.
        if refuse.incarnation != self.config.incarnation {
            return;
        }
        if let Some(id) = self.proposals.take(refuse.seq) {
            let error = refusal_error(refuse.busy, self.known_leader());
            out.replies.push(Reply::Proposed(id, Err(error)));
        }
    }

    pub(crate) fn read(&mut self, id: RequestId, filter: Option<CommandFilter>, now: u64) {
        self.reads
            .add(id, filter, now + self.config.request_timeout_ticks);
    }

    /// Asks the leader for one read index that covers all waiting reads. A leader that holds a lease confirms
    /// them itself. For the lease to cover a read, `clock` must have been read after that read arrived.
    pub(super) fn issue_reads(&mut self, now: u64, clock: Option<Duration>) {
        if !self.reads.has_waiting() || self.known_leader().is_none() {
            return;
        }
        // A new leader's commit index may be stale until it has committed an entry of its own term.
        if self.is_leader() && !self.node.raft.commit_to_current_term() {
            return;
        }
        if self.holds_lease(clock) {
            self.reads.confirm_locally(self.node.raft.raft_log.committed);
            return;
        }
        // The confirmation renews the lease from `sent_at`. Without a clock reading, zero is the safe choice.
        let sent_at = clock.unwrap_or_default();
        let reuse_context = self.planted_bug_reuses_read_context();
        let Some(seq) = self.reads.issue(now, sent_at, reuse_context) else {
            // No read is waiting.
            return;
        };
        let origin = self.own_origin(seq);
        self.confirm_with_read_quorum(|group| group.node.read_index(origin.encode()));
    }

    pub(crate) fn transfer_leader(&mut self, id: RequestId, to: NodeId, now: u64, out: &mut Output) {
        let error = if !self.is_leader() {
            Some(TransferError::NotLeader {
                leader: self.known_leader(),
            })
        } else if !self.membership().voters().any(|v| v == to) {
            Some(TransferError::NotVoter(to))
        } else {
            None
        };
        if let Some(error) = error {
            out.replies.push(Reply::Transferred(id, Err(error)));
            return;
        }
        if to == self.config.node {
            out.replies.push(Reply::Transferred(id, Ok(())));
            return;
        }

        // Append the batched proposals first, because none are accepted during the transfer.
        self.submit_batch(out);
        self.node.transfer_leader(to);
        // `raft` abandons the transfer after one election timeout, so after two it has certainly failed.
        self.leader_transfers.push(PendingLeaderTransfer {
            request: id,
            target: to,
            deadline: now + 2 * self.config.election_ticks as u64,
        });
    }

    pub(crate) fn conf_change(&mut self, id: RequestId, change: &ConfChange, now: u64, out: &mut Output) {
        self.submit_batch(out);
        let deadline = now + self.config.request_timeout_ticks;
        if let Err(error) = self.try_conf_change(id, change, deadline) {
            out.replies.push(Reply::ConfChanged(id, Err(error)));
        }
    }

    fn try_conf_change(
        &mut self,
        id: RequestId,
        change: &ConfChange,
        deadline: u64,
    ) -> Result<(), ConfChangeError> {
        if !self.is_leader() {
            return Err(ConfChangeError::NotLeader {
                leader: self.known_leader(),
            });
        }
        let is_in_joint_configuration = !self.membership().outgoing.is_empty();
        if self.node.raft.has_pending_conf() || is_in_joint_configuration {
            return Err(ConfChangeError::Pending);
        }

        let mut raft_changes = Vec::new();
        let mut peers = Vec::new();
        self.translate_change(change, &mut raft_changes, &mut peers)?;
        let mut message = ConfChangeV2::default();
        message.set_changes(raft_changes.into());
        // `raft` knows only node ids, so the addresses travel in the change's context. The reader of that
        // record ignores `learner`.
        let record = MembershipRecord {
            members: peers
                .into_iter()
                .map(|p| MemberRecord {
                    id: p.id,
                    address: p.address,
                    learner: false,
                })
                .collect(),
            ..MembershipRecord::default()
        };
        message.context = record.encode_to_vec().into();

        // Changes and commands must share one sequence, so that an entry's origin identifies exactly one
        // request. Register the change as a proposal only to draw a number, and unregister it at once.
        let seq = self.proposals.add(id, self.node.raft.term, deadline);
        self.proposals.take(seq);
        let origin = self.own_origin(seq);
        if self.node.propose_conf_change(origin.encode(), message).is_err() {
            return Err(ConfChangeError::Dropped);
        }
        self.conf_changes.insert(
            seq,
            PendingConfChange {
                request: id,
                deadline,
            },
        );
        Ok(())
    }

    /// Validates `change` and translates it for `raft`. Appends the result to `raft_changes`, and the nodes
    /// whose addresses it sets to `peers`.
    fn translate_change(
        &self,
        change: &ConfChange,
        raft_changes: &mut Vec<ConfChangeSingle>,
        peers: &mut Vec<Peer>,
    ) -> Result<(), ConfChangeError> {
        let members = self.membership();
        let invalid = |reason: String| Err(ConfChangeError::Invalid(reason));
        let (kind, id) = match change {
            ConfChange::AddLearner(peer) | ConfChange::AddVoter(peer) => {
                if peer.id == 0 || members.get(peer.id).is_some() {
                    return invalid(format!("node {} is a member already, or its id is 0", peer.id));
                }
                peers.push(peer.clone());
                let is_learner = matches!(change, ConfChange::AddLearner(_));
                (add_member_kind(is_learner), peer.id)
            }
            ConfChange::Update(peer) => {
                let Some(member) = members.get(peer.id) else {
                    return invalid(format!("node {} is not a member", peer.id));
                };
                peers.push(peer.clone());
                // Adding a member again in its current role is a no-op for `raft`, but the entry carries the
                // new address.
                (add_member_kind(member.learner), peer.id)
            }
            ConfChange::Promote(id) => {
                if !members.get(*id).is_some_and(|m| m.learner) {
                    return invalid(format!("node {id} is not a learner"));
                }
                (ConfChangeType::AddNode, *id)
            }
            ConfChange::Remove(id) => {
                let Some(member) = members.get(*id) else {
                    return invalid(format!("node {id} is not a member"));
                };
                if *id == self.config.node {
                    return Err(ConfChangeError::IsLeader);
                }
                if !member.learner && members.voters().count() == 1 {
                    return invalid("a group cannot lose its only voter".to_owned());
                }
                (ConfChangeType::RemoveNode, *id)
            }
            ConfChange::Joint(changes) => {
                for inner in changes {
                    if matches!(inner, ConfChange::Joint(_)) {
                        return invalid("joint changes do not nest".to_owned());
                    }
                    self.translate_change(inner, raft_changes, peers)?;
                }
                if raft_changes.is_empty() {
                    return invalid("a joint change without changes".to_owned());
                }
                return Ok(());
            }
        };
        let mut single = ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = id;
        raft_changes.push(single);
        Ok(())
    }

    pub(super) fn message(&self, to: NodeId, body: Body) -> PeerMessage {
        PeerMessage {
            group: self.id,
            from: self.config.node,
            to,
            body: Some(body),
        }
    }
}

fn add_member_kind(is_learner: bool) -> ConfChangeType {
    if is_learner {
        ConfChangeType::AddLearnerNode
    } else {
        ConfChangeType::AddNode
    }
}
