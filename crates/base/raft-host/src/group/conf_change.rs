//! Applies committed membership changes.

use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry};
use raft_engine::env::FileSystem;

use super::Group;
use crate::log::Log;
use crate::machine::{Committed, Payload};
use crate::round::{Output, Reply};
use crate::wire::MembershipRecord;
use crate::{ConfChangeError, Fatal, GroupId, Membership, NodeId, Peer};

// The values of `ConfChangeRecord::transition` and `ConfChangeSingleRecord::kind`, apart from the defaults.
const TRANSITION_IMPLICIT: i32 = ConfChangeTransition::Implicit as i32;
const TRANSITION_EXPLICIT: i32 = ConfChangeTransition::Explicit as i32;
const KIND_REMOVE_NODE: i32 = ConfChangeType::RemoveNode as i32;
const KIND_ADD_LEARNER: i32 = ConfChangeType::AddLearnerNode as i32;

/// Mirrors `ConfChangeV2`. It is decoded with prost, so that data from a peer never reaches the `raft`
/// crate's parser.
#[derive(Clone, PartialEq, prost::Message)]
struct ConfChangeRecord {
    #[prost(int32, tag = "1")]
    transition: i32,
    #[prost(message, repeated, tag = "2")]
    changes: Vec<ConfChangeSingleRecord>,
    #[prost(bytes = "vec", tag = "3")]
    context: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ConfChangeSingleRecord {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    node: u64,
}

impl<F: FileSystem> Group<F> {
    pub(super) fn apply_conf_change(
        &mut self,
        log: &mut Log<F>,
        entry: &Entry,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        let record = ConfChangeRecord::decode(entry.data.as_ref())
            .map_err(|e| self.fatal("reading a membership change", &e))?;
        let (change, peer_addresses) = to_raft_conf_change(&record);
        // The caller that is waiting for this change, if it was requested on this node.
        let waiter = self
            .own_request_seq(&entry.context)
            .and_then(|seq| self.conf_changes.remove(&seq));

        let outcome = match self.node.apply_conf_change(&change) {
            // Every member rejects the change in the same way, so the membership stays consistent.
            Err(e) => Err(ConfChangeError::Invalid(e.to_string())),
            Ok(state) => {
                let membership = self.adopt_membership(log, entry.index, &state, &peer_addresses, out)?;
                Ok(membership)
            }
        };

        // The state machine gets the entry even if the change was rejected, so that its index has no gap.
        let membership = self.membership().clone();
        let payload = Payload::Membership(&membership);
        self.apply_to_machine(&[Committed {
            index: entry.index,
            term: entry.term,
            payload,
        }])?;
        self.fail_superseded_proposals(entry.term, out);
        self.set_applied(entry.index);
        if let Some(waiter) = waiter {
            out.replies.push(Reply::ConfChanged(waiter.request, outcome));
        }
        Ok(())
    }

    /// Stores and publishes the membership that `raft` switched to at the entry `index`, and returns it.
    fn adopt_membership(
        &mut self,
        log: &mut Log<F>,
        index: u64,
        state: &ConfState,
        peer_addresses: &[Peer],
        out: &mut Output,
    ) -> Result<Membership, Fatal> {
        // The lease is void, because only a majority of the old members confirmed it.
        self.end_lease();
        self.read_quorum.clear();
        self.step_down_if_removed();
        let before = self.membership().clone();
        let after = before.updated(state, peer_addresses);
        let mut batch = log.new_batch();
        let stored = self
            .node
            .mut_store()
            .set_membership(&mut batch, index, after.clone());
        stored.map_err(|e| self.fatal("noting the members", &e))?;
        log.commit(batch)?;
        publish_membership(self.id, &before, after.clone(), out);
        Ok(after)
    }

    /// Returns the voters that a membership change removes.
    pub(super) fn removed_voters(&self, entry: &Entry) -> Vec<NodeId> {
        let Ok(record) = ConfChangeRecord::decode(entry.data.as_ref()) else {
            return Vec::new();
        };
        let voters: Vec<NodeId> = self.membership().voters().collect();
        match &record.changes[..] {
            // An empty change ends a joint configuration. `outgoing` lists the voters of the old
            // configuration, and those that are not voters of the new configuration are removed.
            [] => {
                let outgoing = self.membership().outgoing.iter().copied();
                outgoing.filter(|id| !voters.contains(id)).collect()
            }
            [only] if only.kind == KIND_REMOVE_NODE && voters.contains(&only.node) => {
                vec![only.node]
            }
            // Several changes begin a joint configuration, in which all old voters still vote. Any other
            // single change removes no voter.
            _ => Vec::new(),
        }
    }

    /// Steps down if this leader has just applied its own removal, which an earlier leader proposed. `raft`
    /// would let it keep leading although it no longer tracks its own progress, and would panic at the next
    /// acknowledgement.
    fn step_down_if_removed(&mut self) {
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Leader && raft.prs().get(self.config.node).is_none() {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
            // A follower must not send a leader's messages. Raft tolerates their loss.
            raft.msgs.clear();
        }
    }
}

/// Converts a decoded change to the `raft` crate's type, and extracts the peer addresses from its context.
fn to_raft_conf_change(record: &ConfChangeRecord) -> (ConfChangeV2, Vec<Peer>) {
    let mut change = ConfChangeV2::default();
    change.set_transition(match record.transition {
        TRANSITION_IMPLICIT => ConfChangeTransition::Implicit,
        TRANSITION_EXPLICIT => ConfChangeTransition::Explicit,
        _ => ConfChangeTransition::Auto,
    });
    let singles = record.changes.iter().map(|c| {
        let mut single = ConfChangeSingle::default();
        single.set_change_type(match c.kind {
            KIND_REMOVE_NODE => ConfChangeType::RemoveNode,
            KIND_ADD_LEARNER => ConfChangeType::AddLearnerNode,
            _ => ConfChangeType::AddNode,
        });
        single.node_id = c.node;
        single
    });
    change.set_changes(singles.collect::<Vec<_>>().into());

    // `raft` knows only node ids, so the proposer put the addresses into the context.
    let addresses = MembershipRecord::decode(record.context.as_slice()).unwrap_or_default();
    let peers = addresses.members.into_iter().map(|member| Peer {
        id: member.id,
        address: member.address,
    });
    (change, peers.collect())
}

/// Adds a new membership, and the address changes that it implies, to the output. The address `None` marks a
/// member that was removed.
pub(super) fn publish_membership(group: GroupId, before: &Membership, after: Membership, out: &mut Output) {
    for member in &after.members {
        if before.get(member.id) != Some(member) {
            out.addresses.push((member.id, Some(member.address.clone())));
        }
    }
    for member in &before.members {
        if after.get(member.id).is_none() {
            out.addresses.push((member.id, None));
        }
    }
    out.memberships.push((group, after));
}
