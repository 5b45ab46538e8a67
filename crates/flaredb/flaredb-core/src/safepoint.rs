//! Garbage collection safe points. No client reads before a keyspace's safe point, so versions that only
//! earlier reads could see can be removed.
//!
//! Collection follows three timestamps, each derived from the one above it:
//!
//! ```text
//!   safe point    now minus the version lifetime, but not past any barrier; never decreases
//!      |  each region's leader resolves the locks of transactions that started before it
//!   settled       a later scan of the region found no lock that started at or before this timestamp
//!      |  minimum over all regions of the keyspace
//!   collected     regions remove obsolete versions up to this timestamp
//! ```
//! A running transaction keeps its locks, so it delays collection, though not the safe point.
//!
//! An old transaction may take its first lock only after the scan. That is harmless. If the region has
//! already collected, it rejects the lock. Otherwise the transaction commits after the safe point or is
//! rolled back, so collection does not touch its versions.

use std::collections::BTreeSet;

use crate::keys::{KeyspaceId, Mode, bounds};
use crate::map::RegionMap;
use crate::region::Region;
use crate::tso::{compose, physical_ms};

/// The safe point advances in steps of the version lifetime divided by this. Each step costs a write to the
/// placement driver's storage and a scan of every region.
const STEPS_PER_LIFETIME: u64 = 10;
const MIN_STEP_MS: u64 = 500;

/// Holds back the safe point for a service that reads old versions, such as a backup or a long report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Barrier {
    /// The keyspaces that the service reads. `None` means all of them.
    pub keyspaces: Option<BTreeSet<KeyspaceId>>,
    /// The oldest timestamp that the service reads at.
    pub ts: u64,
    /// When the barrier expires, in Unix milliseconds.
    pub ends_at_ms: u64,
}

impl Barrier {
    /// Returns whether the barrier holds back the safe point of `keyspace`. `None` stands for the
    /// cluster-wide safe point.
    pub fn holds_back(&self, keyspace: Option<KeyspaceId>, now_ms: u64) -> bool {
        let applies = match (&self.keyspaces, keyspace) {
            (Some(held), Some(requested)) => held.contains(&requested),
            // The barrier is for all keyspaces, or the safe point is the cluster-wide one.
            (None, _) | (_, None) => true,
        };
        applies && now_ms < self.ends_at_ms
    }
}

/// Returns the next safe point if it is at least one step after `current`. `barrier` is the timestamp of the
/// oldest barrier that applies.
///
/// `now` must be a timestamp issued by the oracle, so that all future timestamps are greater regardless of
/// clock changes.
pub fn next_safe_point(now: u64, lifetime_ms: u64, current: u64, barrier: Option<u64>) -> Option<u64> {
    let lifetime_ago = timestamp_from_ms(physical_ms(now).saturating_sub(lifetime_ms));
    let candidate = lifetime_ago.min(barrier.unwrap_or(u64::MAX));
    let step_ms = (lifetime_ms / STEPS_PER_LIFETIME).max(MIN_STEP_MS);
    let one_step_later = current.saturating_add(timestamp_from_ms(step_ms));
    (candidate >= one_step_later).then_some(candidate)
}

/// Converts milliseconds to a timestamp whose logical counter is 0.
fn timestamp_from_ms(ms: u64) -> u64 {
    compose(ms, 0)
}

/// Returns the timestamp up to which `keyspace` may be collected: the lowest settled timestamp of its
/// regions. `settled_ts_of` gives that timestamp for a region ID.
///
/// Returns 0 while the map has a gap in the keyspace, because the missing region could hold older locks.
pub fn collectable_ts(map: &RegionMap, keyspace: KeyspaceId, settled_ts_of: impl Fn(u64) -> u64) -> u64 {
    let (start, end) = bounds(Mode::Txn, keyspace);
    let regions: Vec<&Region> = map.overlapping(&start, &end).map(|entry| &entry.region).collect();
    let (Some(first), Some(last)) = (regions.first(), regions.last()) else {
        return 0;
    };
    let covers_both_ends = first.start <= start && (last.end.is_empty() || last.end >= end);
    let is_contiguous = regions.windows(2).all(|pair| match pair {
        [low, high] => low.end == high.start,
        _ => true,
    });
    if !covers_both_ends || !is_contiguous {
        return 0;
    }
    regions
        .iter()
        .map(|region| settled_ts_of(region.id))
        .min()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{DEFAULT, IAM};
    use crate::map::Entry;
    use crate::region::initial_layout;

    #[test]
    fn the_safe_point_follows_the_clock_in_steps_up_to_a_barrier() {
        let ts = timestamp_from_ms;
        // With this lifetime, one step is 1,000 ms. Without a barrier, only a whole step is taken.
        let lifetime_ms = 10_000;
        assert_eq!(next_safe_point(ts(5_000), lifetime_ms, 0, None), None);
        assert_eq!(next_safe_point(ts(10_900), lifetime_ms, 0, None), None);
        assert_eq!(next_safe_point(ts(11_000), lifetime_ms, 0, None), Some(ts(1_000)));
        assert_eq!(next_safe_point(ts(30_000), lifetime_ms, ts(19_500), None), None);

        // The safe point advances up to a barrier, and no further.
        assert_eq!(
            next_safe_point(ts(30_000), lifetime_ms, ts(5_000), Some(ts(7_000))),
            Some(ts(7_000))
        );
        assert_eq!(
            next_safe_point(ts(30_000), lifetime_ms, ts(7_000), Some(ts(7_000))),
            None
        );

        // A barrier older than the current safe point does not move the safe point backwards.
        assert_eq!(
            next_safe_point(ts(30_000), lifetime_ms, ts(7_000), Some(ts(3_000))),
            None
        );
    }

    #[test]
    fn barrier_applies_to_its_keyspaces_until_it_expires() {
        let barrier = Barrier {
            keyspaces: Some(BTreeSet::from([IAM])),
            ts: 1,
            ends_at_ms: 100,
        };
        assert!(barrier.holds_back(Some(IAM), 99));
        assert!(barrier.holds_back(None, 99));
        assert!(!barrier.holds_back(Some(DEFAULT), 99));
        assert!(!barrier.holds_back(Some(IAM), 100));
    }

    #[test]
    fn collection_is_limited_by_the_lowest_settled_timestamp() {
        let mut map = RegionMap::default();
        for region in initial_layout(&[DEFAULT, IAM], &[1], 1) {
            map.load(region);
        }
        let (start, _) = bounds(Mode::Txn, DEFAULT);
        let whole = map.find(&start).unwrap().region.clone();
        // The region `slow` is settled up to timestamp 5, and all others up to 9.
        let settled = |slow: u64| move |id| if id == slow { 5 } else { 9 };
        let no_region = 0;
        assert_eq!(collectable_ts(&map, DEFAULT, settled(no_region)), 9);
        assert_eq!(collectable_ts(&map, DEFAULT, settled(whole.id)), 5);
        assert_eq!(collectable_ts(&map, IAM, settled(whole.id)), 9);

        // Nothing is collected while only one half of a split has reported.
        let (low, high) = whole.split(b"x\0\0\0m", 100).unwrap();
        let entry = |region: &Region| Entry {
            region: region.clone(),
            ..Entry::default()
        };
        map.apply_report(entry(&low));
        assert_eq!(collectable_ts(&map, DEFAULT, settled(no_region)), 0);
        map.apply_report(entry(&high));
        assert_eq!(collectable_ts(&map, DEFAULT, settled(high.id)), 5);
        assert_eq!(collectable_ts(&RegionMap::default(), DEFAULT, |_| 9), 0);
    }
}
