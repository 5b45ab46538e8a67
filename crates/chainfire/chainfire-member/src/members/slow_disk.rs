//! Decides whether a leader with a slow disk should transfer leadership, and to whom.
//!
//! Every write in the cluster waits for the leader, so a follower with a healthy disk would serve faster. The
//! functions here are pure; [`super::handover`] collects the measurements.

use std::time::Duration;

use raft_host::NodeId;

/// Number of recent fsyncs that the decision is based on.
const FSYNC_WINDOW: usize = 32;
/// A disk is slow if its median fsync time exceeds this.
const SLOW_FSYNC_THRESHOLD: Duration = Duration::from_millis(250);
/// The leader's median must exceed a follower's 99th percentile by this factor.
const MIN_SPEEDUP_FACTOR: u32 = 4;
/// Maximum number of log entries by which the successor may lag.
const MAX_LAG: u64 = 10_000;

/// A follower that reported its fsync latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Follower {
    pub(crate) id: NodeId,
    pub(crate) voter: bool,
    pub(crate) matched: u64,
    /// The 99th percentile of its recent fsync times.
    pub(crate) p99: Duration,
}

/// Returns the nearest-rank percentile, or zero for an empty slice.
pub(crate) fn percentile(durations: &[Duration], percent: usize) -> Duration {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(rank).copied().unwrap_or_default()
}

/// Returns the median of the recent fsync times if there are enough samples and it exceeds the threshold.
pub(crate) fn slow_median(leader_fsyncs: &[Duration]) -> Option<Duration> {
    let latest = leader_fsyncs
        .len()
        .checked_sub(FSYNC_WINDOW)
        .and_then(|from| leader_fsyncs.get(from..))?;
    let median = percentile(latest, 50);
    (median > SLOW_FSYNC_THRESHOLD).then_some(median)
}

/// Chooses the follower that should take over, if the leader's disk is slow and a suitable follower exists.
pub(crate) fn successor(
    leader_fsyncs: &[Duration],
    last_index: u64,
    followers: &[Follower],
) -> Option<Follower> {
    let median = slow_median(leader_fsyncs)?;
    followers
        .iter()
        .filter(|follower| follower.voter && follower.matched.saturating_add(MAX_LAG) >= last_index)
        .filter(|follower| follower.p99.saturating_mul(MIN_SPEEDUP_FACTOR) < median)
        .max_by_key(|follower| (follower.matched, follower.id))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn follower(id: NodeId, p99_ms: u64, matched: u64) -> Follower {
        Follower {
            id,
            voter: true,
            matched,
            p99: ms(p99_ms),
        }
    }

    #[test]
    fn slow_leader_transfers_only_to_a_much_faster_voter() {
        let healthy = [follower(2, 10, 100), follower(3, 12, 90)];
        let successor_id = |leader_fsyncs: &[Duration], followers: &[Follower]| {
            successor(leader_fsyncs, 100, followers).map(|f| f.id)
        };
        let slow = vec![ms(300); 32];
        assert_eq!(
            successor_id(&slow, &healthy),
            Some(2),
            "the most up-to-date follower wins"
        );
        assert_eq!(
            successor_id(&[ms(300); 31], &healthy),
            None,
            "too few syncs to judge"
        );
        assert_eq!(successor_id(&[ms(250); 32], &healthy), None, "not slow");
        let mut brief_stall = vec![ms(2); 40];
        brief_stall.extend([ms(5_000); 10]);
        assert_eq!(
            successor_id(&brief_stall, &healthy),
            None,
            "10 slow fsyncs of 32 do not move the median"
        );
        let mut recently_slow = vec![ms(2); 96];
        recently_slow.extend([ms(300); 32]);
        assert_eq!(
            successor_id(&recently_slow, &healthy),
            Some(2),
            "older fast fsyncs are ignored"
        );
        assert_eq!(
            successor_id(&slow, &[follower(2, 100, 100)]),
            None,
            "the follower is not fast enough"
        );
        assert_eq!(successor_id(&slow, &[]), None);
        let learner = Follower {
            voter: false,
            ..follower(2, 1, 100)
        };
        assert_eq!(successor_id(&slow, &[learner]), None);
        assert_eq!(
            successor(&slow, 20_000, &healthy),
            None,
            "the followers lag too far"
        );
    }

    #[test]
    fn percentiles() {
        let hundred: Vec<Duration> = (1..=100).rev().map(ms).collect();
        assert_eq!(percentile(&hundred, 50), ms(50));
        assert_eq!(percentile(&hundred, 99), ms(99));
        assert_eq!(percentile(&[ms(7)], 99), ms(7));
        assert_eq!(percentile(&[], 99), ms(0));
    }
}
