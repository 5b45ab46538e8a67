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
    /// A learner receives the log but does not vote or count towards a quorum. During a joint change, this is
    /// also set for a member that votes only in the outgoing configuration.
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
        // A member that votes only in the outgoing configuration has `learner` set here. For `raft` it is not
        // a learner until the joint change ends, so it is left out of `learners`.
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
        let address_of = |id: NodeId| {
            let added_address = added.iter().find(|peer| peer.id == id).map(|peer| &peer.address);
            let known_address = self.get(id).map(|member| &member.address);
            added_address.or(known_address).cloned().unwrap_or_default()
        };

        let mut members = Vec::new();
        for &id in &state.voters {
            members.push(Member {
                id,
                address: address_of(id),
                learner: false,
            });
        }
        // Every other member counts as a learner, even if it still votes in the outgoing configuration.
        let others = state
            .learners
            .iter()
            .chain(&state.learners_next)
            .chain(&state.voters_outgoing);
        for &id in others {
            if !members.iter().any(|member| member.id == id) {
                members.push(Member {
                    id,
                    address: address_of(id),
                    learner: true,
                });
            }
        }
        members.sort_by_key(|member| member.id);

        Membership {
            members,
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
