//! The consistency check. Every few seconds each member compares its running state hash with the others' at a common log index.
//!
//! ```text
//!   each member's last index ──> highest index applied here and by a majority ──> hashes at that index ──>
//!   verdict
//! ```
//! A member that disagrees with a majority stops, because it would serve wrong data. If no majority agrees, the CORRUPT alarm
//! blocks all writes. Members of a release without this protocol are skipped.
//!
//! Hashes are comparable only if they started at the same index. State written before hashes existed starts its own; the
//! leader then makes all members restart their hashes together.

use std::{collections::BTreeMap, time::Duration};

use chainfire_client::wire::etcdserverpb::alarm_request::AlarmAction;
use chainfire_core::{Alarm, AlarmKind, Digest};
use futures::future::join_all;
use hearth_service::clock::next_tick;
use raft_host::NodeId;
use tokio::time::{sleep, timeout};

use crate::{
    node::{GROUP, Node},
    peer::wire::StateHashRequest,
    quota::alarm_request,
    state::{
        digests::StateHash,
        members::MEMBER_ENTRIES,
        record::{LogBody, RestartDigest},
    },
};

/// How often the hashes are compared.
const PERIOD: Duration = Duration::from_secs(5);
const ATTEMPT: Duration = Duration::from_secs(2);
/// How many times the voters that could break a tie are queried again.
const TIE_ATTEMPTS: usize = 10;
const TIE_PAUSE: Duration = Duration::from_millis(300);
/// How long to wait for the alarm to be committed. A diverged member stops afterwards in any case.
const ALARM_PATIENCE: Duration = Duration::from_secs(5);

/// This member's state has diverged from the majority's.
#[derive(Debug, thiserror::Error)]
#[error(
    "at log index {index} the state of this member differs from the majority's (a disk error, a memory error \
     or a bug), so it stops to avoid serving wrong data. Remove it from the cluster and add it again with an \
     empty data directory; keep the old directory for analysis. The CORRUPT alarm stays until it is disarmed"
)]
pub(crate) struct Diverged {
    index: u64,
}

/// The result of comparing the members' hashes at one index.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// No two hashes differ.
    Agree,
    /// The hashes started at different indexes, or some are missing, so nothing can be concluded.
    Incomparable,
    /// A majority agrees on a hash that differs from this member's.
    OwnWrong,
    /// A majority has this member's hash, and the listed members differ.
    OthersWrong(Vec<NodeId>),
    /// The hashes differ and none has a majority.
    Unclear,
}

/// Compares the members' hashes at one index. Only `voters` count towards a majority.
fn judge(own: NodeId, stamps: &BTreeMap<NodeId, StateHash>, voters: &[NodeId]) -> Verdict {
    let Some(mine) = stamps.get(&own) else {
        return Verdict::Incomparable;
    };
    if stamps.values().any(|stamp| stamp.since != mine.since) {
        return Verdict::Incomparable;
    }
    let others: Vec<NodeId> = stamps
        .iter()
        .filter(|(_, stamp)| stamp.digest != mine.digest)
        .map(|(id, _)| *id)
        .collect();
    if others.is_empty() {
        return Verdict::Agree;
    }
    let is_majority = |digest: Digest| {
        let votes = voters
            .iter()
            .filter(|id| stamps.get(id).is_some_and(|stamp| stamp.digest == digest));
        votes.count() > voters.len() / 2
    };
    if is_majority(mine.digest) {
        Verdict::OthersWrong(others)
    } else if others
        .iter()
        .filter_map(|id| stamps.get(id))
        .any(|stamp| is_majority(stamp.digest))
    {
        Verdict::OwnWrong
    } else {
        Verdict::Unclear
    }
}

/// Returns the highest index that both this member and a majority of voters have applied, or `None` if too
/// few voters responded.
fn common_index(own: u64, newest: &BTreeMap<NodeId, StateHash>, voters: &[NodeId]) -> Option<u64> {
    let mut indices: Vec<u64> = voters
        .iter()
        .filter_map(|id| newest.get(id))
        .map(|stamp| stamp.index)
        .collect();
    indices.sort_unstable_by(|a, b| b.cmp(a));
    indices.get(voters.len() / 2).map(|index| own.min(*index))
}

/// Compares hashes periodically. Returns only if this member's state has diverged.
pub(crate) async fn run(node: &Node) -> Diverged {
    let mut checked = None;
    loop {
        next_tick(PERIOD).await;
        let index = node.shared.stamp(u64::MAX).map(|stamp| stamp.index);
        // Nothing has been applied since all members last agreed.
        if index == checked {
            continue;
        }
        match check(node).await {
            Some((index, Verdict::OwnWrong)) => {
                tracing::error!(
                    index,
                    "this member's state hash differs from the majority's; stopping"
                );
                raise(node, node.id).await;
                return Diverged { index };
            }
            Some((index, Verdict::OthersWrong(members))) => {
                for member in members {
                    tracing::error!(index, member, "a member's state hash differs from the majority's");
                    raise(node, member).await;
                }
            }
            Some((index, Verdict::Unclear)) => {
                tracing::error!(
                    index,
                    "the members' states differ and no majority agrees: writes are refused until the alarm CORRUPT \
                     is disarmed"
                );
                raise(node, 0).await;
            }
            Some((index, Verdict::Agree)) => checked = Some(index),
            Some((_, Verdict::Incomparable)) | None => {}
        }
    }
}

/// Runs one comparison, and returns its index and verdict. Returns `None` if too few members responded.
async fn check(node: &Node) -> Option<(u64, Verdict)> {
    let membership = node.raft.status(GROUP).await?.membership;
    let voters: Vec<NodeId> = membership.voters().collect();
    let others: Vec<NodeId> = membership
        .members
        .iter()
        .map(|member| member.id)
        .filter(|id| *id != node.id)
        .collect();
    let mut newest = ask(node, &others, u64::MAX).await;
    let everybody = newest.len() == others.len();
    let own = node.shared.stamp(u64::MAX)?;
    newest.insert(node.id, own);
    let index = common_index(own.index, &newest, &voters)?;
    if newest.values().any(|stamp| stamp.since != own.since) {
        if everybody && node.leads() && node.shared.members().level() >= MEMBER_ENTRIES {
            restart(node).await;
        }
        return Some((index, Verdict::Incomparable));
    }
    let reached: Vec<NodeId> = others
        .into_iter()
        .filter(|id| newest.get(id).is_some_and(|stamp| stamp.index >= index))
        .collect();
    let mut stamps = ask(node, &reached, index).await;
    stamps.retain(|_, stamp| stamp.index == index);
    stamps.insert(node.id, node.shared.stamp(index)?);
    let ask_again = |members: Vec<NodeId>| async move { ask(node, &members, index).await };
    let verdict = break_tie(node.id, index, &mut stamps, &voters, ask_again).await;
    // Agreement counts only if every member was compared. Otherwise this index must be checked again.
    let verdict = if verdict == Verdict::Agree && stamps.len() < membership.members.len() {
        Verdict::Incomparable
    } else {
        verdict
    };
    Some((index, verdict))
}

/// Compares the hashes at one index. A tie blocks all writes, so a voter that is merely lagging gets time to
/// reach the index and break it.
async fn break_tie<F: Future<Output = BTreeMap<NodeId, StateHash>>>(
    own: NodeId,
    index: u64,
    stamps: &mut BTreeMap<NodeId, StateHash>,
    voters: &[NodeId],
    ask: impl Fn(Vec<NodeId>) -> F,
) -> Verdict {
    for _ in 0..TIE_ATTEMPTS {
        let missing: Vec<NodeId> = voters
            .iter()
            .copied()
            .filter(|id| !stamps.contains_key(id))
            .collect();
        if missing.is_empty() || judge(own, stamps, voters) != Verdict::Unclear {
            break;
        }
        sleep(TIE_PAUSE).await;
        let replies = ask(missing).await;
        stamps.extend(replies.into_iter().filter(|(_, stamp)| stamp.index == index));
    }
    judge(own, stamps, voters)
}

/// Fetches each member's hash at `index`, or at its last applied index if that is lower.
async fn ask(node: &Node, members: &[NodeId], index: u64) -> BTreeMap<NodeId, StateHash> {
    let asked = members.iter().map(|id| async move {
        let mut peer = node.peers.get(*id)?;
        let reply = timeout(ATTEMPT, peer.state_hash(StateHashRequest { index })).await;
        // Skip a member that is down, runs an older release, or no longer has the hash at this index.
        let reply = reply.ok()?.ok()?.into_inner();
        let stamp = StateHash {
            index: reply.index,
            since: reply.since,
            digest: Digest::resume(reply.hash),
        };
        Some((*id, stamp))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn restart(node: &Node) {
    tracing::info!("the members' hashes started at different indexes; restarting them");
    if let Err(error) = node.propose(LogBody::RestartDigest(RestartDigest {})).await {
        tracing::debug!(%error, "not yet");
    }
}

/// Raises the CORRUPT alarm for a member, unless it is already raised. Member 0 means that the faulty member
/// is unknown.
async fn raise(node: &Node, member: NodeId) {
    let alarm = Alarm {
        kind: AlarmKind::Corrupt,
        member,
    };
    // A member that runs an earlier release cannot apply alarm entries and would stop.
    let level = node.shared.members().level();
    // The member table's lock is released before the store's is taken, because `apply` takes them in the
    // opposite order.
    if level < MEMBER_ENTRIES || node.shared.store().alarms().is_on(alarm) {
        return;
    }
    let raised = timeout(
        ALARM_PATIENCE,
        node.propose(alarm_request(AlarmAction::Activate, alarm)),
    );
    match raised.await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::warn!(%error, member, "the alarm CORRUPT could not be raised"),
        Err(_) => tracing::warn!(member, "the alarm CORRUPT could not be raised in time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamps(hashes: &[(NodeId, u64)]) -> BTreeMap<NodeId, StateHash> {
        let stamp = |hash| StateHash {
            index: 10,
            since: 0,
            digest: Digest::resume(hash),
        };
        hashes.iter().map(|(id, hash)| (*id, stamp(*hash))).collect()
    }

    #[test]
    fn the_majority_is_right() {
        let voters = [1, 2, 3];
        let three = |a, b, c| stamps(&[(1, a), (2, b), (3, c)]);
        assert_eq!(judge(1, &three(7, 7, 7), &voters), Verdict::Agree);
        assert_eq!(judge(1, &three(8, 7, 7), &voters), Verdict::OwnWrong);
        assert_eq!(judge(1, &three(7, 7, 8), &voters), Verdict::OthersWrong(vec![3]));
        assert_eq!(judge(1, &three(7, 8, 9), &voters), Verdict::Unclear);
        // With one member down, two different hashes are a tie and two equal hashes agree.
        assert_eq!(judge(1, &stamps(&[(1, 7), (2, 8)]), &voters), Verdict::Unclear);
        assert_eq!(judge(1, &stamps(&[(1, 7), (2, 7)]), &voters), Verdict::Agree);
        assert_eq!(judge(1, &stamps(&[(1, 7)]), &voters), Verdict::Agree);
    }

    #[tokio::test]
    async fn a_voter_that_lags_breaks_a_tie_and_one_that_is_down_does_not() {
        for (third_index, expected) in [(Some(8), Verdict::OwnWrong), (None, Verdict::Unclear)] {
            let applied = std::cell::Cell::new(third_index);
            let ask = |missing: Vec<NodeId>| {
                assert_eq!(missing, [3]);
                let mut reply = BTreeMap::new();
                if let Some(index) = applied.replace(applied.get().map(|index| index + 1)) {
                    // The third voter's hash matches member 2's only at index 10.
                    let digest = Digest::resume(if index == 10 { 7 } else { 1 });
                    reply.insert(
                        3,
                        StateHash {
                            index,
                            since: 0,
                            digest,
                        },
                    );
                }
                std::future::ready(reply)
            };
            let mut tied = stamps(&[(1, 8), (2, 7)]);
            assert_eq!(break_tie(1, 10, &mut tied, &[1, 2, 3], ask).await, expected);
        }
    }

    #[test]
    fn learners_are_compared_but_do_not_count() {
        let voters = [1, 2];
        let all = stamps(&[(1, 7), (2, 7), (9, 8)]);
        assert_eq!(judge(1, &all, &voters), Verdict::OthersWrong(vec![9]));
        assert_eq!(judge(9, &all, &voters), Verdict::OwnWrong);
        let all = stamps(&[(1, 7), (2, 8), (9, 8)]);
        assert_eq!(judge(1, &all, &voters), Verdict::Unclear);
    }

    #[test]
    fn hashes_of_different_beginnings_say_nothing() {
        let mut all = stamps(&[(1, 7), (2, 8), (3, 8)]);
        for stamp in all.values_mut().take(1) {
            stamp.since = 5;
        }
        assert_eq!(judge(1, &all, &[1, 2, 3]), Verdict::Incomparable);
    }

    #[test]
    fn a_member_that_lags_does_not_hold_up_the_others() {
        let mut newest = stamps(&[(1, 7), (2, 7), (3, 7)]);
        let indices = [100, 90, 3];
        for (stamp, index) in newest.values_mut().zip(indices) {
            stamp.index = index;
        }
        let voters = [1, 2, 3];
        assert_eq!(common_index(100, &newest, &voters), Some(90));
        assert_eq!(
            common_index(3, &newest, &voters),
            Some(3),
            "as computed on the lagging member"
        );
        newest.remove(&2);
        newest.remove(&3);
        assert_eq!(common_index(100, &newest, &voters), None);
    }
}
