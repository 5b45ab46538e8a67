//! Confirms reads with as few messages as possible. `raft` would ask every member for every read.
//!
//! - A follower that asks for a read index was in the leader's term after the read began, because it discards
//!   a response from any other term. If the two are a quorum, as in a group of three, the leader answers at
//!   once.
//! - Otherwise the leader asks only the members that answered first since the last tick. The first read after
//!   each tick asks all members again, so a member that fails delays reads by one tick at most.

use raft::eraftpb::{Message, MessageType};
use raft_engine::env::FileSystem;

use super::Group;
use crate::NodeId;

impl<F: FileSystem> Group<F> {
    pub(super) fn is_quorum_with(&self, others: &[NodeId]) -> bool {
        let members = others.iter().copied().chain([self.config.node]);
        self.node.raft.prs().has_quorum(&members.collect())
    }

    /// Handles a read-index request from a follower.
    pub(super) fn handle_read_index_request(&mut self, request: Message) {
        // A new leader's commit index may be stale until it has committed an entry of its own term.
        let can_answer = self.is_leader()
            && self.node.raft.commit_to_current_term()
            && self.is_quorum_with(&[request.from]);
        if !can_answer {
            self.confirm_with_read_quorum(|group| group.step(request));
            return;
        }
        let raft = &mut self.node.raft;
        let response = Message {
            msg_type: MessageType::MsgReadIndexResp,
            from: raft.id,
            to: request.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: request.entries,
            ..Message::default()
        };
        raft.msgs.push(response);
    }

    /// Calls `request_read_index`, and drops the heartbeats that it sends to members outside the read quorum.
    pub(super) fn confirm_with_read_quorum(&mut self, request_read_index: impl FnOnce(&mut Self)) {
        let first_new = self.node.raft.msgs.len();
        request_read_index(self);
        if !self.read_quorum.is_complete {
            return;
        }
        let members = &self.read_quorum.members;
        let is_unneeded = |message: &mut Message| {
            message.get_msg_type() == MessageType::MsgHeartbeat && !members.contains(&message.to)
        };
        self.node
            .raft
            .msgs
            .extract_if(first_new.., is_unneeded)
            .for_each(drop);
    }

    /// Records that `member` has confirmed a read.
    pub(super) fn add_to_read_quorum(&mut self, member: NodeId) {
        if self.read_quorum.is_complete || self.read_quorum.members.contains(&member) {
            return;
        }
        self.read_quorum.members.push(member);
        self.read_quorum.is_complete = self.is_quorum_with(&self.read_quorum.members);
    }

    /// Forgets the read quorum, and asks all members to confirm the reads that it has not confirmed yet.
    pub(super) fn reset_read_quorum(&mut self) {
        if self.read_quorum.is_complete && self.node.raft.pending_read_count() > 0 {
            self.node.ping();
        }
        self.read_quorum.clear();
    }
}
