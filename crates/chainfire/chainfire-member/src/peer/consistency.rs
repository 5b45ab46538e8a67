//! The consistency check. Every few seconds each member compares its running state hash with the others' at a common log index.
//!
//! ```text
//!   newest index of each ──> the newest one that a majority (and this member) has applied ──> hashes there ──> verdict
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

/// How often the others are asked.
const PERIOD: Duration = Duration::from_secs(5);
/// Time that one member has to answer.
const ATTEMPT: Duration = Duration::from_secs(2);
/// How often, and after what pause, the members that could break a tie are asked again.
const TIE_ATTEMPTS: usize = 10;
const TIE_PAUSE: Duration = Duration::from_millis(300);
/// Time for the alarm to get into the log before a wrong member stops.
const ALARM_PATIENCE: Duration = Duration::from_secs(5);

/// The state of this member is wrong.
#[derive(Debug, thiserror::Error)]
#[error(
    "at log index {index} the state of this member differs from the majority's (a disk error, a memory error \
     or a bug), so it stops to avoid serving wrong data. Remove it from the cluster and add it again with an \
     empty data directory; keep the old directory for analysis. The CORRUPT alarm stays until it is disarmed"
)]
pub(crate) struct Diverged {
    index: u64,
}

/// What the hashes of one index say.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// No two hashes differ.
    Agree,
    /// They began at different places and say nothing.
    Incomparable,
    /// A majority has another hash than this member.
    OwnWrong,
    /// A majority has this member's hash, these have another.
    OthersWrong(Vec<NodeId>),
    /// They differ, and there is no majority.
    Unclear,
}

/// Judges the hashes of one index; `voters` make up the majority.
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

/// The newest index that a majority of the voters and this member have applied; `None`: too few are known.
fn common_index(own: u64, newest: &BTreeMap<NodeId, StateHash>, voters: &[NodeId]) -> Option<u64> {
    let mut indices: Vec<u64> = voters
        .iter()
        .filter_map(|id| newest.get(id))
        .map(|stamp| stamp.index)
        .collect();
    indices.sort_unstable_by(|a, b| b.cmp(a));
    indices.get(voters.len() / 2).map(|index| own.min(*index))
}

/// Compares for ever; returns when the own state is wrong.
pub(crate) async fn run(node: &Node) -> Diverged {
    let mut checked = None;
    loop {
        next_tick(PERIOD).await;
        let index = node.shared.stamp(u64::MAX).map(|stamp| stamp.index);
        // Nothing has happened since everybody was seen to agree.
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

/// Asks everybody once; `None` when too few answered.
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
    // Only what everybody has been asked about need not be asked again.
    let verdict = if verdict == Verdict::Agree && stamps.len() < membership.members.len() {
        Verdict::Incomparable
    } else {
        verdict
    };
    Some((index, verdict))
}

/// Judges the hashes of one index. A tie blocks all writes, so a voter that only lags gets time to reach the index and decide it.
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

/// The hashes of some members at an index, or at their newest one where that is older.
async fn ask(node: &Node, members: &[NodeId], index: u64) -> BTreeMap<NodeId, StateHash> {
    let asked = members.iter().map(|id| async move {
        let mut peer = node.peers.get(*id)?;
        let reply = timeout(ATTEMPT, peer.state_hash(StateHashRequest { index })).await;
        // Down, of an older release, or too far away from this index: it is left out.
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

/// Raises the alarm CORRUPT for a member (0: nobody knows which) unless it is on.
async fn raise(node: &Node, member: NodeId) {
    let alarm = Alarm {
        kind: AlarmKind::Corrupt,
        member,
    };
    // An earlier release does not know the entry, and would stop.
    let level = node.shared.members().level();
    // One lock after the other: whoever applies takes them in the other order.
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
        // One is down: two that differ do not know who is right, two that agree do.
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
                    // Before index 10 its hash is another one.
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
            "seen by the one that lags"
        );
        newest.remove(&2);
        newest.remove(&3);
        assert_eq!(common_index(100, &newest, &voters), None);
    }
}
