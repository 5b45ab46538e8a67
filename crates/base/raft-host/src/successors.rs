//! Ranks the members to which a leader can hand over.

use std::cmp::Reverse;

use crate::{GroupId, Membership, PeerProgress, Status};

impl Status {
    /// Returns the other active voters, the best successor first. Empty unless this node is the leader.
    pub fn successors(&self) -> Vec<&PeerProgress> {
        rank_successors(self.group, &self.membership, &self.progress)
    }
}

/// A connected follower ranks above a disconnected one, and then the longer log wins.
pub(crate) fn rank_successors<'a>(
    group: GroupId,
    membership: &Membership,
    followers: &'a [PeerProgress],
) -> Vec<&'a PeerProgress> {
    let is_voter = |follower: &PeerProgress| membership.voters().any(|voter| voter == follower.id);
    let mut successors: Vec<&PeerProgress> = followers
        .iter()
        .filter(|follower| follower.active && is_voter(follower))
        .collect();
    // The XOR breaks ties differently for each group, which spreads the leaders over the nodes.
    successors.sort_by_key(|follower| {
        (
            follower.is_disconnected,
            Reverse(follower.matched),
            Reverse(follower.id ^ group),
        )
    });
    successors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, NodeId};

    const LEARNER: NodeId = 4;

    fn follower(id: NodeId, matched: u64) -> PeerProgress {
        PeerProgress {
            id,
            matched,
            active: true,
            is_disconnected: false,
            snapshot: false,
        }
    }

    fn ranking(group: GroupId, followers: &[PeerProgress]) -> Vec<NodeId> {
        let member = |id| Member {
            id,
            address: String::new(),
            learner: id == LEARNER,
        };
        let membership = Membership {
            members: (1..=LEARNER).map(member).collect(),
            ..Membership::default()
        };
        let successors = rank_successors(group, &membership, followers);
        successors.iter().map(|follower| follower.id).collect()
    }

    #[test]
    fn a_successor_is_an_active_voter() {
        let inactive = PeerProgress {
            active: false,
            ..follower(2, 9)
        };
        assert_eq!(ranking(1, &[inactive, follower(3, 1), follower(LEARNER, 9)]), [3]);
    }

    #[test]
    fn a_connection_counts_more_than_a_long_log() {
        assert_eq!(ranking(2, &[follower(2, 8), follower(3, 9)]), [3, 2]);
        let disconnected = PeerProgress {
            is_disconnected: true,
            ..follower(3, 9)
        };
        assert_eq!(ranking(1, &[follower(2, 8), disconnected]), [2, 3]);
    }

    #[test]
    fn groups_break_ties_differently() {
        let equal = [follower(2, 9), follower(3, 9)];
        assert_ne!(ranking(1, &equal), ranking(2, &equal));
    }
}
