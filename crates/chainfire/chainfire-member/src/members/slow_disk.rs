//! Decides whether a leader with a slow disk should transfer leadership, and to whom.
//!
//! Every write in the cluster waits for the leader, so a follower with a healthy disk would serve faster. The
//! functions here are pure; [`super::handover`] collects the measurements.

use std::time::Duration;

use raft_host::NodeId;

/// Number of recent fsyncs that the decision is based on.
const SYNCS: usize = 32;
/// A disk is slow if its median fsync time exceeds this.
const SLOW: Duration = Duration::from_millis(250);
/// The leader's median must exceed a follower's 99th percentile by this factor.
const TIMES: u32 = 4;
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
    let place = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(place).copied().unwrap_or_default()
}

/// Returns the median of the recent fsync times if there are enough samples and it exceeds the threshold.
pub(crate) fn slow(own: &[Duration]) -> Option<Duration> {
    let latest = own.len().checked_sub(SYNCS).and_then(|from| own.get(from..))?;
    let median = percentile(latest, 50);
    (median > SLOW).then_some(median)
}

/// Chooses the follower that should take over, if the leader's disk is slow and a suitable follower exists.
pub(crate) fn successor(own: &[Duration], last: u64, followers: &[Follower]) -> Option<Follower> {
    let median = slow(own)?;
    followers
        .iter()
        .filter(|follower| follower.voter && follower.matched.saturating_add(MAX_LAG) >= last)
        .filter(|follower| follower.p99.saturating_mul(TIMES) < median)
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
    fn only_a_slow_disk_gives_way_and_only_to_a_better_one() {
        let good = [follower(2, 10, 100), follower(3, 12, 90)];
        let to = |own: &[Duration], followers: &[Follower]| successor(own, 100, followers).map(|f| f.id);
        let slow = vec![ms(300); 32];
        assert_eq!(to(&slow, &good), Some(2), "the most up-to-date follower wins");
        assert_eq!(to(&[ms(300); 31], &good), None, "too few syncs to judge");
        assert_eq!(to(&[ms(250); 32], &good), None, "not slow");
        let mut once = vec![ms(2); 40];
        once.extend([ms(5_000); 10]);
        assert_eq!(
            to(&once, &good),
            None,
            "10 slow fsyncs of 32 do not move the median"
        );
        let mut now = vec![ms(2); 96];
        now.extend([ms(300); 32]);
        assert_eq!(to(&now, &good), Some(2), "older fast fsyncs are ignored");
        assert_eq!(
            to(&slow, &[follower(2, 100, 100)]),
            None,
            "the follower is not fast enough"
        );
        assert_eq!(to(&slow, &[]), None);
        let learner = Follower {
            voter: false,
            ..follower(2, 1, 100)
        };
        assert_eq!(to(&slow, &[learner]), None);
        assert_eq!(successor(&slow, 20_000, &good), None, "the followers lag too far");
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
