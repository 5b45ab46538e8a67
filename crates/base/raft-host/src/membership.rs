//! Group membership and changes to it.

use raft::eraftpb::ConfState;

use crate::NodeId;

/// A node and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    /// The address of the node's transport, opaque to this crate.
    pub address: String,
}

/// One member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// The address of the member's transport.
    pub address: String,
    /// A learner receives the log but does not vote or count towards a quorum.
    pub learner: bool,
}

/// The members of a group at one point of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// All members, sorted by id.
    pub members: Vec<Member>,
    /// Voters of the outgoing configuration while a joint change is under way, else empty.
    pub outgoing: Vec<NodeId>,
    /// Voters that become learners when the joint change ends.
    pub learners_next: Vec<NodeId>,
    /// Whether the group leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl Membership {
    /// Returns the initial membership of a group, in which all peers are voters.
    pub fn initial(peers: &[Peer]) -> Membership {
        let mut members: Vec<Member> = peers
            .iter()
            .map(|p| Member {
                id: p.id,
                address: p.address.clone(),
                learner: false,
            })
            .collect();
        members.sort_by_key(|m| m.id);
        Membership {
            members,
            ..Membership::default()
        }
    }

    /// Returns the ids of the voting members.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().filter(|m| !m.learner).map(|m| m.id)
    }

    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|m| m.id == id)
    }

    /// Converts to the `raft` crate's representation.
    pub(crate) fn conf_state(&self) -> ConfState {
        // A node that votes only in the outgoing configuration is about to become a learner (`learners_next`)
        // or to be removed. Until the joint change ends, it is neither a voter nor a learner of the incoming
        // configuration.
        let is_leaving = |id: &NodeId| self.learners_next.contains(id) || self.outgoing.contains(id);
        let learners = self.members.iter().filter(|m| m.learner).map(|m| m.id);
        ConfState {
            voters: self.voters().collect(),
            learners: learners.filter(|id| !is_leaving(id)).collect(),
            voters_outgoing: self.outgoing.clone(),
            learners_next: self.learners_next.clone(),
            auto_leave: self.auto_leave,
            ..ConfState::default()
        }
    }

    /// Returns the membership that `state` describes. Addresses come from `added`, or else from `self`.
    pub(crate) fn updated(&self, state: &ConfState, added: &[Peer]) -> Membership {
        // Pairs of (id, is learner). Every member that does not vote in the incoming configuration counts as
        // a learner.
        let mut ids: Vec<(NodeId, bool)> = state.voters.iter().map(|id| (*id, false)).collect();
        for id in state
            .learners
            .iter()
            .chain(&state.learners_next)
            .chain(&state.voters_outgoing)
        {
            if !ids.iter().any(|(listed_id, _)| listed_id == id) {
                ids.push((*id, true));
            }
        }
        ids.sort_unstable();
        let address = |id: NodeId| {
            let added_address = added.iter().find(|p| p.id == id).map(|p| p.address.clone());
            added_address
                .or_else(|| self.get(id).map(|m| m.address.clone()))
                .unwrap_or_default()
        };
        Membership {
            members: ids
                .into_iter()
                .map(|(id, learner)| Member {
                    id,
                    address: address(id),
                    learner,
                })
                .collect(),
            outgoing: state.voters_outgoing.clone(),
            learners_next: state.learners_next.clone(),
            auto_leave: state.auto_leave,
        }
    }
}

/// A change to a group's membership. Only one change runs at a time. [`ConfChange::Joint`] combines several
/// through joint consensus, which the group then leaves automatically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChange {
    /// Adds a non-voting member. To grow a group, add a learner, wait until it has caught up, and promote it.
    AddLearner(Peer),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Adds a member that votes immediately.
    AddVoter(Peer),
    /// Changes only the address of a member.
    Update(Peer),
    /// Removes a member permanently. Its id must never be used again.
    Remove(NodeId),
    /// Several simple changes in one step.
    Joint(Vec<ConfChange>),
}
