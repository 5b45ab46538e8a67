//! etcd's rules for membership changes, as pure functions.
//!
//! A voter that is down still counts towards the quorum size. A change that leaves fewer running voters than
//! the new quorum would make the cluster unavailable, so the strict reconfiguration check rejects it.

use chainfire_core::OpError;
use raft_host::NodeId;

use crate::{members::urls, tuning::Tuning};

/// A learner can be promoted once it has this percentage of the leader's log.
const READY_PERCENT: u64 = 90;

/// A member as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberStatus {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    pub(crate) learner: bool,
    /// The member has published its attributes at least once.
    pub(crate) started: bool,
    /// The leader has heard from the member recently. Always true for the leader itself.
    pub(crate) active: bool,
    /// Index of the last entry that is known to be replicated to the member.
    pub(crate) matched: u64,
}

/// All members as the leader sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaderView {
    pub(crate) leader: NodeId,
    pub(crate) members: Vec<MemberStatus>,
    pub(crate) last_index: u64,
    pub(crate) tuning: Tuning,
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

impl LeaderView {
    fn get(&self, id: NodeId) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| !member.learner)
    }

    fn active_voters(&self) -> usize {
        self.voters().filter(|member| member.active).count()
    }

    fn started_voters(&self) -> usize {
        self.voters().filter(|member| member.started).count()
    }

    /// Checks that a member with this address can be added.
    pub(crate) fn check_add(&self, address: &str, learner: bool) -> Result<(), OpError> {
        let voters = self.voters().count();
        let started = self.started_voters();
        // After the addition, one started voter is not a majority of two. Without an exception, a cluster of
        // one voter could never grow.
        let is_single_started_voter = voters == 1 && started == 1;
        if self.tuning.strict_reconfig_check {
            // The new member is not running yet, so the present voters alone must reach the new quorum.
            let new_quorum = majority(voters + 1);
            if !learner && !is_single_started_voter && started < new_quorum {
                return Err(OpError::MemberNotEnoughStarted);
            }
            // Enough voters must also be active. This holds even if the new member is a learner.
            if voters > 1 && self.active_voters() < new_quorum {
                return Err(OpError::Unhealthy);
            }
        }
        if self
            .members
            .iter()
            .any(|member| urls::overlap(&member.address, address))
        {
            return Err(OpError::PeerUrlExists);
        }
        let learners = self.members.iter().filter(|member| member.learner).count();
        if learner && learners >= self.tuning.max_learners {
            return Err(OpError::TooManyLearners);
        }
        Ok(())
    }

    /// Checks that this member can be removed.
    pub(crate) fn check_remove(&self, id: NodeId) -> Result<(), OpError> {
        let member = self.get(id).ok_or(OpError::MemberNotFound)?;
        // A learner does not affect the quorum.
        if member.learner {
            return Ok(());
        }
        let remaining_voters = self.voters().count() - 1;
        // Without the strict check, any voter but the last may be removed.
        if !self.tuning.strict_reconfig_check && remaining_voters > 0 {
            return Ok(());
        }
        let new_quorum = majority(remaining_voters);
        let remaining_started = self
            .voters()
            .filter(|voter| voter.id != id && voter.started)
            .count();
        if remaining_started < new_quorum {
            return Err(OpError::MemberNotEnoughStarted);
        }
        // Removing an inactive voter does not reduce the number of active ones.
        if id != self.leader && !member.active {
            return Ok(());
        }
        let remaining_active = self.active_voters() - 1;
        if remaining_active < new_quorum {
            return Err(OpError::Unhealthy);
        }
        Ok(())
    }

    /// Checks that this member can move to `address`.
    pub(crate) fn check_update(&self, id: NodeId, address: &str) -> Result<(), OpError> {
        self.get(id).ok_or(OpError::MemberNotFound)?;
        let conflicts = |member: &MemberStatus| member.id != id && urls::overlap(&member.address, address);
        if self.members.iter().any(conflicts) {
            return Err(OpError::PeerUrlExists);
        }
        Ok(())
    }

    /// Checks that this learner can be promoted to a voter.
    pub(crate) fn check_promote(&self, id: NodeId) -> Result<(), OpError> {
        let member = self.get(id).ok_or(OpError::MemberNotFound)?;
        if !member.learner {
            return Err(OpError::MemberNotLearner);
        }
        let min_matched = self.last_index.saturating_mul(READY_PERCENT) / 100;
        if !member.active || !member.started || member.matched < min_matched {
            return Err(OpError::LearnerNotReady);
        }
        // The promoted learner counts both as a voter and as started.
        let new_quorum = majority(self.voters().count() + 1);
        if self.tuning.strict_reconfig_check && self.started_voters() + 1 < new_quorum {
            return Err(OpError::MemberNotEnoughStarted);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Kind::{DownVoter, Leader, Learner, SlowLearner, UnstartedVoter, Voter};

    const AS_VOTER: bool = false;
    const AS_LEARNER: bool = true;

    /// A member's role and condition. A plain `Voter` or `Learner` is running and has the whole log.
    #[derive(Debug, Clone, Copy)]
    enum Kind {
        Leader,
        Voter,
        DownVoter,
        UnstartedVoter,
        Learner,
        SlowLearner,
    }

    /// Builds a view in which each member's id is its position, from 1. The leader's log has 100 entries.
    fn view(layout: &[Kind]) -> LeaderView {
        let member = |(id, kind): (NodeId, &Kind)| MemberStatus {
            id,
            address: format!("https://m{id}:1"),
            learner: matches!(kind, Learner | SlowLearner),
            started: !matches!(kind, UnstartedVoter),
            active: !matches!(kind, DownVoter | UnstartedVoter),
            matched: if matches!(kind, SlowLearner | UnstartedVoter) {
                10
            } else {
                100
            },
        };
        LeaderView {
            leader: 1,
            members: (1..).zip(layout).map(member).collect(),
            last_index: 100,
            tuning: Tuning::default(),
        }
    }

    #[test]
    fn additions() {
        use OpError as E;
        // Each row has the cluster, the new member's role, and the result.
        let table = [
            (vec![Leader], AS_VOTER, Ok(())),
            (vec![Leader], AS_LEARNER, Ok(())),
            (vec![Leader, Voter, Voter], AS_VOTER, Ok(())),
            (vec![Leader, Voter, DownVoter], AS_VOTER, Err(E::Unhealthy)),
            (vec![Leader, Voter, DownVoter], AS_LEARNER, Err(E::Unhealthy)),
            (
                vec![Leader, UnstartedVoter],
                AS_VOTER,
                Err(E::MemberNotEnoughStarted),
            ),
            (
                vec![Leader, Voter, UnstartedVoter],
                AS_VOTER,
                Err(E::MemberNotEnoughStarted),
            ),
            (vec![Leader, Voter, Voter, Voter, DownVoter], AS_VOTER, Ok(())),
            (
                vec![Leader, Voter, Voter, DownVoter, DownVoter],
                AS_VOTER,
                Err(E::Unhealthy),
            ),
            (vec![Leader, Voter, Voter, Learner], AS_VOTER, Ok(())),
            (
                vec![Leader, Voter, Voter, Learner],
                AS_LEARNER,
                Err(E::TooManyLearners),
            ),
        ];
        for (layout, learner, expected) in table {
            let actual = view(&layout).check_add("https://new:1", learner);
            assert_eq!(actual, expected, "{layout:?} {learner}");
        }
        assert_eq!(
            view(&[Leader, Voter, Voter]).check_add("http://m2:1", AS_VOTER),
            Err(E::PeerUrlExists)
        );
    }

    #[test]
    fn the_checks_can_be_relaxed() {
        let tuning = Tuning {
            max_learners: 2,
            strict_reconfig_check: false,
            ..Tuning::default()
        };
        let relaxed = |layout: &[Kind]| LeaderView {
            tuning,
            ..view(layout)
        };
        assert_eq!(
            relaxed(&[Leader, Voter, UnstartedVoter, Learner]).check_add("https://new:1", AS_LEARNER),
            Ok(())
        );
        assert_eq!(
            relaxed(&[Leader, Learner, Learner]).check_add("https://new:1", AS_LEARNER),
            Err(OpError::TooManyLearners)
        );
        assert_eq!(relaxed(&[Leader, Voter, DownVoter]).check_remove(2), Ok(()));
        assert!(relaxed(&[Leader]).check_remove(1).is_err());
    }

    #[test]
    fn removals() {
        use OpError as E;
        // Each row has the cluster, the member to remove (its position, from 1), and the result.
        let table = [
            (vec![Leader], 1, Err(E::MemberNotEnoughStarted)),
            (vec![Leader], 9, Err(E::MemberNotFound)),
            (vec![Leader, Voter], 2, Ok(())),
            (vec![Leader, Voter], 1, Ok(())),
            (vec![Leader, DownVoter], 2, Ok(())),
            (vec![Leader, UnstartedVoter], 2, Ok(())),
            (vec![Leader, UnstartedVoter], 1, Err(E::MemberNotEnoughStarted)),
            (vec![Leader, Voter, Voter], 1, Ok(())),
            (vec![Leader, Voter, DownVoter], 3, Ok(())),
            (vec![Leader, Voter, DownVoter], 2, Err(E::Unhealthy)),
            (vec![Leader, Voter, DownVoter], 1, Err(E::Unhealthy)),
            (vec![Leader, Voter, SlowLearner], 3, Ok(())),
        ];
        for (layout, id, expected) in table {
            assert_eq!(view(&layout).check_remove(id), expected, "{layout:?} {id}");
        }
    }

    #[test]
    fn promotions_and_updates() {
        use OpError as E;
        // Each row has the cluster, the member to promote, and the result.
        let table = [
            (vec![Leader, Learner], 2, Ok(())),
            (vec![Leader, SlowLearner], 2, Err(E::LearnerNotReady)),
            (vec![Leader, Voter], 2, Err(E::MemberNotLearner)),
            (vec![Leader, Voter], 3, Err(E::MemberNotFound)),
            (
                vec![Leader, UnstartedVoter, UnstartedVoter, Learner],
                4,
                Err(E::MemberNotEnoughStarted),
            ),
        ];
        for (layout, id, expected) in table {
            assert_eq!(view(&layout).check_promote(id), expected, "{layout:?} {id}");
        }
        let three = view(&[Leader, Voter, Voter]);
        assert_eq!(three.check_update(2, "https://m2:1"), Ok(()));
        assert_eq!(three.check_update(2, "https://m3:1"), Err(E::PeerUrlExists));
        assert_eq!(three.check_update(7, "https://m7:1"), Err(E::MemberNotFound));
    }

    #[test]
    fn a_learner_votes_only_when_it_is_active_started_and_caught_up() {
        let promote_after = |change: fn(&mut MemberStatus)| {
            let mut cluster = view(&[Leader, Learner]);
            change(&mut cluster.members[1]);
            cluster.check_promote(2)
        };
        let not_ready = Err(OpError::LearnerNotReady);
        assert_eq!(promote_after(|learner| learner.matched = 90), Ok(()));
        assert_eq!(promote_after(|learner| learner.matched = 89), not_ready);
        assert_eq!(promote_after(|learner| learner.active = false), not_ready);
        assert_eq!(promote_after(|learner| learner.started = false), not_ready);
    }

    #[test]
    fn learners_do_not_count_towards_a_majority() {
        assert_eq!(
            view(&[Leader, Voter, DownVoter, Learner]).check_remove(2),
            Err(OpError::Unhealthy)
        );
        assert_eq!(view(&[Leader, Voter, DownVoter, Learner]).check_remove(4), Ok(()));
        assert_eq!(
            view(&[Leader, Learner]).check_remove(1),
            Err(OpError::MemberNotEnoughStarted)
        );
        assert_eq!(
            view(&[Leader, Voter, DownVoter, Learner]).check_add("https://new:1", AS_VOTER),
            Err(OpError::Unhealthy)
        );
        assert_eq!(
            view(&[Leader, Voter, UnstartedVoter, Learner]).check_add("https://new:1", AS_VOTER),
            Err(OpError::MemberNotEnoughStarted)
        );
        assert_eq!(
            view(&[Leader, Voter, Voter, Learner]).check_add("https://m4:1", AS_VOTER),
            Err(OpError::PeerUrlExists)
        );
    }
}
