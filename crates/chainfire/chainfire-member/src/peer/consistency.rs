//! The consistency check. Each member keeps a *running hash* of the effects of the log entries that it has
//! applied. Every few seconds it compares that hash with the other members' at a common log index.
//!
//! ```text
//!   last indexes ──> highest index applied here and by a majority ──> hashes at that index ──> verdict
//! ```
//! A member that disagrees with a majority stops, because it would serve wrong data. If no majority agrees,
//! the CORRUPT alarm blocks all writes. Members of a release without this protocol are skipped.
//!
//! Hashes are comparable only if they started at the same index, `since`. A member that was upgraded from a
//! release without hashes starts its hash at its own index. The leader then makes all members restart their
//! hashes together.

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
        members::MEMBER_ENTRIES_LEVEL,
        record::{LogBody, RestartDigest},
    },
};

/// How often the hashes are compared.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How many times the voters that could break a tie are queried again.
const TIE_ATTEMPTS: usize = 10;
const TIE_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long to wait for the alarm to be committed. A diverged member stops afterwards in any case.
const ALARM_TIMEOUT: Duration = Duration::from_secs(5);
/// Used as a log index to request a member's latest hash. A member that is asked for an index that it has not
/// applied answers with the hash at its last applied index.
const LAST_APPLIED: u64 = u64::MAX;
/// The member ID in an alarm whose cause cannot be attributed to one member.
const UNKNOWN_MEMBER: NodeId = 0;

/// This member's state has diverged from the majority's.
#[derive(Debug, thiserror::Error)]
#[error(
    "at log index {index} the state of this member differs from the majority's (a disk error, a memory error \
     or a bug)"
)]
pub(crate) struct Diverged {
    index: u64,
}

/// The result of comparing the members' hashes at one index.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// No two hashes differ.
    Agree,
    /// The hashes started at different indexes, or some members' hashes are missing.
    Inconclusive,
    /// A majority agrees on a hash that differs from this member's.
    SelfDiverged,
    /// A majority has this member's hash, and the listed members differ.
    OthersDiverged(Vec<NodeId>),
    /// The hashes differ and none has a majority.
    NoMajority,
}

/// The verdict on the members' hashes at one log index.
struct Comparison {
    index: u64,
    verdict: Verdict,
}

/// Compares the members' hashes at one index. Only `voters` count towards a majority.
fn compare_hashes(own_id: NodeId, hashes: &BTreeMap<NodeId, StateHash>, voters: &[NodeId]) -> Verdict {
    let Some(own_hash) = hashes.get(&own_id) else {
        return Verdict::Inconclusive;
    };
    let starts_differ = hashes
        .values()
        .any(|state_hash| state_hash.since != own_hash.since);
    if starts_differ {
        return Verdict::Inconclusive;
    }
    let dissenters: Vec<NodeId> = hashes
        .iter()
        .filter(|(_, state_hash)| state_hash.digest != own_hash.digest)
        .map(|(id, _)| *id)
        .collect();
    if dissenters.is_empty() {
        return Verdict::Agree;
    }
    let is_majority = |digest: Digest| {
        let votes = voters.iter().filter(|id| {
            hashes
                .get(id)
                .is_some_and(|state_hash| state_hash.digest == digest)
        });
        votes.count() > voters.len() / 2
    };
    if is_majority(own_hash.digest) {
        return Verdict::OthersDiverged(dissenters);
    }
    let other_hash_has_majority = dissenters
        .iter()
        .filter_map(|id| hashes.get(id))
        .any(|state_hash| is_majority(state_hash.digest));
    if other_hash_has_majority {
        Verdict::SelfDiverged
    } else {
        Verdict::NoMajority
    }
}

/// Returns the highest index that both this member and a majority of voters have applied, or `None` if too
/// few voters responded.
fn common_index(
    own_index: u64,
    latest_hashes: &BTreeMap<NodeId, StateHash>,
    voters: &[NodeId],
) -> Option<u64> {
    let mut indices: Vec<u64> = voters
        .iter()
        .filter_map(|id| latest_hashes.get(id))
        .map(|state_hash| state_hash.index)
        .collect();
    // Sort from the most advanced voter to the least. The last voter of the leading majority has then applied
    // the highest index that the whole majority has.
    indices.sort_unstable_by(|a, b| b.cmp(a));
    let majority_size = voters.len() / 2 + 1;
    let majority_index = *indices.get(majority_size - 1)?;
    Some(own_index.min(majority_index))
}

/// Compares hashes periodically. Returns only if this member's state has diverged.
pub(crate) async fn run(node: &Node) -> Diverged {
    let mut last_agreed_index = None;
    loop {
        next_tick(CHECK_INTERVAL).await;
        let applied_index = node
            .shared
            .state_hash_at(LAST_APPLIED)
            .map(|state_hash| state_hash.index);
        // Nothing has been applied since all members last agreed.
        if applied_index == last_agreed_index {
            continue;
        }
        let Some(Comparison { index, verdict }) = compare_with_peers(node).await else {
            continue;
        };
        match verdict {
            Verdict::SelfDiverged => {
                tracing::error!(
                    index,
                    "this member's state hash differs from the majority's; stopping"
                );
                raise_corrupt_alarm(node, node.id).await;
                return Diverged { index };
            }
            Verdict::OthersDiverged(members) => {
                for member in members {
                    tracing::error!(index, member, "a member's state hash differs from the majority's");
                    raise_corrupt_alarm(node, member).await;
                }
            }
            Verdict::NoMajority => {
                tracing::error!(
                    index,
                    "the members' states differ and no majority agrees: writes are refused until the alarm CORRUPT \
                     is disarmed"
                );
                raise_corrupt_alarm(node, UNKNOWN_MEMBER).await;
            }
            Verdict::Agree => last_agreed_index = Some(index),
            Verdict::Inconclusive => {}
        }
    }
}

/// Runs one comparison. Returns `None` if too few members responded, or this member lacks the hash to
/// compare.
async fn compare_with_peers(node: &Node) -> Option<Comparison> {
    let membership = node.raft.status(GROUP).await?.membership;
    let voters: Vec<NodeId> = membership.voters().collect();
    let others: Vec<NodeId> = membership
        .members
        .iter()
        .map(|member| member.id)
        .filter(|id| *id != node.id)
        .collect();

    // First round: find an index that a majority has applied.
    let mut latest_hashes = fetch_hashes(node, &others, LAST_APPLIED).await;
    let all_responded = latest_hashes.len() == others.len();
    let own_hash = node.shared.state_hash_at(LAST_APPLIED)?;
    latest_hashes.insert(node.id, own_hash);
    let index = common_index(own_hash.index, &latest_hashes, &voters)?;
    let starts_differ = latest_hashes
        .values()
        .any(|state_hash| state_hash.since != own_hash.since);
    if starts_differ {
        // The restart is a log entry, so every member must run a release that can apply it. The cluster's
        // feature level shows whether they all do.
        if all_responded && node.is_leader() && node.shared.members().level() >= MEMBER_ENTRIES_LEVEL {
            restart_hashes(node).await;
        }
        return Some(Comparison {
            index,
            verdict: Verdict::Inconclusive,
        });
    }

    // Second round: compare the hashes at that index.
    let caught_up: Vec<NodeId> = others
        .into_iter()
        .filter(|id| {
            latest_hashes
                .get(id)
                .is_some_and(|state_hash| state_hash.index >= index)
        })
        .collect();
    let mut hashes = fetch_hashes(node, &caught_up, index).await;
    hashes.retain(|_, state_hash| state_hash.index == index);
    hashes.insert(node.id, node.shared.state_hash_at(index)?);
    let refetch = |members: Vec<NodeId>| async move { fetch_hashes(node, &members, index).await };
    let verdict = compare_with_tie_break(node.id, index, &mut hashes, &voters, refetch).await;
    // Agreement counts only if every member was compared. Otherwise this index must be checked again.
    let all_compared = hashes.len() >= membership.members.len();
    if verdict == Verdict::Agree && !all_compared {
        return Some(Comparison {
            index,
            verdict: Verdict::Inconclusive,
        });
    }
    Some(Comparison { index, verdict })
}

/// Compares the hashes at `index`. If no hash has a majority, fetches the missing voters' hashes a few more
/// times. A tie blocks all writes, so a voter that merely lags gets time to reach the index and break it.
async fn compare_with_tie_break<F: Future<Output = BTreeMap<NodeId, StateHash>>>(
    own_id: NodeId,
    index: u64,
    hashes: &mut BTreeMap<NodeId, StateHash>,
    voters: &[NodeId],
    fetch: impl Fn(Vec<NodeId>) -> F,
) -> Verdict {
    for _ in 0..TIE_ATTEMPTS {
        let missing: Vec<NodeId> = voters
            .iter()
            .copied()
            .filter(|id| !hashes.contains_key(id))
            .collect();
        if missing.is_empty() || compare_hashes(own_id, hashes, voters) != Verdict::NoMajority {
            break;
        }
        sleep(TIE_RETRY_INTERVAL).await;
        let replies = fetch(missing).await;
        hashes.extend(
            replies
                .into_iter()
                .filter(|(_, state_hash)| state_hash.index == index),
        );
    }
    compare_hashes(own_id, hashes, voters)
}

/// Fetches each member's hash at `index`, or at its last applied index if that is lower.
async fn fetch_hashes(node: &Node, members: &[NodeId], index: u64) -> BTreeMap<NodeId, StateHash> {
    let requests = members.iter().map(|id| async move {
        let mut peer = node.peers.get(*id)?;
        let reply = timeout(REQUEST_TIMEOUT, peer.state_hash(StateHashRequest { index })).await;
        // Skip a member that is down, runs an older release, or no longer has the hash at this index.
        let Ok(Ok(response)) = reply else {
            return None;
        };
        let reply = response.into_inner();
        let state_hash = StateHash {
            index: reply.index,
            since: reply.since,
            digest: Digest::resume(reply.hash),
        };
        Some((*id, state_hash))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

async fn restart_hashes(node: &Node) {
    tracing::info!("the members' hashes started at different indexes; restarting them");
    if let Err(error) = node.propose(LogBody::RestartDigest(RestartDigest {})).await {
        tracing::debug!(%error, "not yet");
    }
}

/// Raises the CORRUPT alarm for a member, or for [`UNKNOWN_MEMBER`], unless it is already raised.
pub(crate) async fn raise_corrupt_alarm(node: &Node, member: NodeId) {
    let alarm = Alarm {
        kind: AlarmKind::Corrupt,
        member,
    };
    // Copy the feature level, so that the member table's lock is released before the store's is taken. The
    // state machine takes them in the opposite order.
    let level = node.shared.members().level();
    // Below this level, a member may run an earlier release, which would stop at an alarm entry.
    if level < MEMBER_ENTRIES_LEVEL || node.shared.store().alarms().is_active(alarm) {
        return;
    }
    let proposal = timeout(
        ALARM_TIMEOUT,
        node.propose(alarm_request(AlarmAction::Activate, alarm)),
    );
    match proposal.await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::warn!(%error, member, "the alarm CORRUPT could not be raised"),
        Err(_) => tracing::warn!(member, "the alarm CORRUPT could not be raised in time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH_A: u64 = 7;
    const HASH_B: u64 = 8;
    const HASH_C: u64 = 9;
    const LEARNER: NodeId = 9;
    const COMPARED_INDEX: u64 = 10;

    /// Builds hashes at [`COMPARED_INDEX`] from pairs of member id and hash value.
    fn state_hashes(hashes: &[(NodeId, u64)]) -> BTreeMap<NodeId, StateHash> {
        let state_hash = |hash| StateHash {
            index: COMPARED_INDEX,
            since: 0,
            digest: Digest::resume(hash),
        };
        hashes.iter().map(|(id, hash)| (*id, state_hash(*hash))).collect()
    }

    #[test]
    fn majority_hash_decides_the_verdict() {
        let voters = [1, 2, 3];
        let three = |a, b, c| state_hashes(&[(1, a), (2, b), (3, c)]);
        assert_eq!(
            compare_hashes(1, &three(HASH_A, HASH_A, HASH_A), &voters),
            Verdict::Agree
        );
        assert_eq!(
            compare_hashes(1, &three(HASH_B, HASH_A, HASH_A), &voters),
            Verdict::SelfDiverged
        );
        assert_eq!(
            compare_hashes(1, &three(HASH_A, HASH_A, HASH_B), &voters),
            Verdict::OthersDiverged(vec![3])
        );
        assert_eq!(
            compare_hashes(1, &three(HASH_A, HASH_B, HASH_C), &voters),
            Verdict::NoMajority
        );
        // With one member down, two different hashes are a tie and two equal hashes agree.
        assert_eq!(
            compare_hashes(1, &state_hashes(&[(1, HASH_A), (2, HASH_B)]), &voters),
            Verdict::NoMajority
        );
        assert_eq!(
            compare_hashes(1, &state_hashes(&[(1, HASH_A), (2, HASH_A)]), &voters),
            Verdict::Agree
        );
        assert_eq!(
            compare_hashes(1, &state_hashes(&[(1, HASH_A)]), &voters),
            Verdict::Agree
        );
    }

    /// Compares on member 1, which has `HASH_B` while member 2 has `HASH_A`. `third_voter_reply` answers each
    /// request to member 3, or returns `None` if that member is down.
    async fn verdict_after_tie(third_voter_reply: impl Fn() -> Option<StateHash>) -> Verdict {
        let fetch = |missing: Vec<NodeId>| {
            assert_eq!(missing, [3]);
            let mut replies = BTreeMap::new();
            if let Some(state_hash) = third_voter_reply() {
                replies.insert(3, state_hash);
            }
            std::future::ready(replies)
        };
        let mut tied = state_hashes(&[(1, HASH_B), (2, HASH_A)]);
        compare_with_tie_break(1, COMPARED_INDEX, &mut tied, &[1, 2, 3], fetch).await
    }

    #[tokio::test]
    async fn a_voter_that_lags_breaks_a_tie_and_one_that_is_down_does_not() {
        // The third voter is two entries behind, and applies one entry per request. When it reaches the
        // compared index, it sides with member 2.
        let applied_index = std::cell::Cell::new(COMPARED_INDEX - 2);
        let earlier_hash = 1;
        let lagging_voter = || {
            let index = applied_index.get();
            applied_index.set(index + 1);
            let hash = if index == COMPARED_INDEX {
                HASH_A
            } else {
                earlier_hash
            };
            Some(StateHash {
                index,
                since: 0,
                digest: Digest::resume(hash),
            })
        };
        assert_eq!(verdict_after_tie(lagging_voter).await, Verdict::SelfDiverged);

        let stopped_voter = || None;
        assert_eq!(verdict_after_tie(stopped_voter).await, Verdict::NoMajority);
    }

    #[test]
    fn learners_are_compared_but_do_not_count() {
        let voters = [1, 2];
        let all = state_hashes(&[(1, HASH_A), (2, HASH_A), (LEARNER, HASH_B)]);
        assert_eq!(
            compare_hashes(1, &all, &voters),
            Verdict::OthersDiverged(vec![LEARNER])
        );
        assert_eq!(compare_hashes(LEARNER, &all, &voters), Verdict::SelfDiverged);
        let all = state_hashes(&[(1, HASH_A), (2, HASH_B), (LEARNER, HASH_B)]);
        assert_eq!(compare_hashes(1, &all, &voters), Verdict::NoMajority);
    }

    #[test]
    fn hashes_with_different_start_indexes_are_incomparable() {
        let mut all = state_hashes(&[(1, HASH_A), (2, HASH_B), (3, HASH_B)]);
        all.get_mut(&1).unwrap().since = 5;
        assert_eq!(compare_hashes(1, &all, &[1, 2, 3]), Verdict::Inconclusive);
    }

    #[test]
    fn a_member_that_lags_does_not_hold_up_the_others() {
        let mut latest_hashes = state_hashes(&[(1, HASH_A), (2, HASH_A), (3, HASH_A)]);
        let indices = [100, 90, 3];
        for (state_hash, index) in latest_hashes.values_mut().zip(indices) {
            state_hash.index = index;
        }
        let voters = [1, 2, 3];
        assert_eq!(common_index(100, &latest_hashes, &voters), Some(90));
        assert_eq!(
            common_index(3, &latest_hashes, &voters),
            Some(3),
            "as computed on the lagging member"
        );
        // One reply of three is not a majority.
        latest_hashes.remove(&2);
        latest_hashes.remove(&3);
        assert_eq!(common_index(100, &latest_hashes, &voters), None);
    }
}
