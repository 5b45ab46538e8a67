//! Tests of the safety checks in region, merge and safe point logic when their input is incomplete or stale.
//!
//! A region is *settled* up to a timestamp if it has no locks from that time or earlier. Garbage collection
//! may go only as far as all regions of a keyspace are settled. A *leftover* is a replica that its store
//! should delete.

use bytes::Bytes;

use crate::keys::{DEFAULT, IAM, Mode, bounds};
use crate::map::{Entry, RegionMap, ReportOutcome};
use crate::merge::{MergeError, PendingMerge, is_leftover};
use crate::region::{Epoch, Region, Replica, SplitError};
use crate::safepoint::{Barrier, collectable_ts};

/// The epoch of each of the three regions.
const EPOCH: Epoch = Epoch {
    conf_ver: 3,
    version: 5,
};
/// The ID for the upper half of a split.
const NEW_REGION_ID: u64 = 4;
/// The ID of a region that is none of the three.
const OTHER_REGION_ID: u64 = 7;
/// A key within the middle region.
const MIDDLE_KEY: &[u8] = b"x\0\0\0k";
/// What `collectable_ts` returns if nothing may be collected.
const COLLECT_NOTHING: u64 = 0;

/// Splits the transactional range of `DEFAULT` into three regions with IDs 1 to 3, at the user keys `g` and
/// `p`. Each has one replica, on store 1. `x\0\0\0` is the prefix of that range.
fn three_regions() -> [Region; 3] {
    let (start, end) = bounds(Mode::Txn, DEFAULT);
    let boundaries = [start, Bytes::from("x\0\0\0g"), Bytes::from("x\0\0\0p"), end];
    [0_usize, 1, 2].map(|index| Region {
        id: index as u64 + 1,
        start: boundaries[index].clone(),
        end: boundaries[index + 1].clone(),
        epoch: EPOCH,
        replicas: vec![Replica {
            store: 1,
            learner: false,
        }],
        ..Region::default()
    })
}

/// Builds a map that knows only these of the three regions.
fn map_of(ids: &[u64]) -> RegionMap {
    let mut map = RegionMap::default();
    for region in three_regions() {
        if ids.contains(&region.id) {
            map.load(region);
        }
    }
    map
}

/// Returns `source` frozen, which is the first step of merging it into `target`.
fn frozen_for(source: &Region, target: &Region) -> Region {
    let merging = PendingMerge {
        target: target.id,
        epoch: target.epoch,
    };
    source.freeze(merging).unwrap()
}

#[test]
fn an_unknown_region_anywhere_in_a_keyspace_stops_collection() {
    // Every region is settled up to timestamp 9.
    let settled = |_region_id: u64| 9;
    assert_eq!(collectable_ts(&map_of(&[1, 2, 3]), DEFAULT, settled), 9);
    for known in [[2, 3], [1, 3], [1, 2]] {
        assert_eq!(
            collectable_ts(&map_of(&known), DEFAULT, settled),
            COLLECT_NOTHING,
            "{known:?}"
        );
    }

    // The middle region is split, and the map knows only one half. That half adjoins one of its neighbours,
    // but the gap on its other side must still be found.
    let [_, middle, _] = three_regions();
    let (low, high) = middle.split(MIDDLE_KEY, NEW_REGION_ID).unwrap();
    for half in [low, high] {
        let mut map = map_of(&[1, 3]);
        map.load(half);
        assert_eq!(collectable_ts(&map, DEFAULT, settled), COLLECT_NOTHING);
    }
}

#[test]
fn the_least_settled_region_limits_collection() {
    for least_settled_id in 1..=3 {
        let settled = |id: u64| if id == least_settled_id { 5 } else { 9 };
        assert_eq!(collectable_ts(&map_of(&[1, 2, 3]), DEFAULT, settled), 5);
    }
}

#[test]
fn global_barrier_applies_to_every_keyspace_until_it_expires() {
    let barrier = Barrier {
        keyspaces: None,
        ts: 1,
        ends_at_ms: 100,
    };
    // A barrier without keyspaces is global. In this loop, `None` stands for the cluster-wide safe point.
    for keyspace in [None, Some(DEFAULT), Some(IAM)] {
        assert!(barrier.holds_back(keyspace, barrier.ends_at_ms - 1));
        assert!(!barrier.holds_back(keyspace, barrier.ends_at_ms));
    }
}

#[test]
fn a_key_in_a_gap_is_not_attributed_to_a_neighbor() {
    let [_, middle, last] = three_regions();
    let whole = map_of(&[1, 2, 3]);
    assert_eq!(whole.find(&middle.start).unwrap().region, middle);
    assert_eq!(whole.find_before(&last.start).unwrap().region, middle);

    let with_gap = map_of(&[1, 3]);
    assert_eq!(with_gap.find(&middle.start), None);
    assert_eq!(with_gap.find_before(&last.start), None);
}

#[test]
fn only_a_later_epoch_replaces_a_known_region() {
    let [first, _, _] = three_regions();
    let changed = |replaced: Vec<u64>| ReportOutcome::Changed { replaced };
    for (id, version, conf_ver, expected) in [
        // The map has the first region at version 5 and `conf_ver` 3. The version is compared first.
        (first.id, 4, 9, ReportOutcome::Stale),
        (first.id, 5, 2, ReportOutcome::Stale),
        (first.id, 5, 4, changed(vec![])),
        (first.id, 6, 1, changed(vec![])),
        // Another region with the same range needs a higher version, and then replaces the first.
        (OTHER_REGION_ID, 4, 9, ReportOutcome::Stale),
        (OTHER_REGION_ID, 5, 9, ReportOutcome::Stale),
        (OTHER_REGION_ID, 6, 1, changed(vec![first.id])),
    ] {
        let region = Region {
            id,
            epoch: Epoch { conf_ver, version },
            ..first.clone()
        };
        let mut map = map_of(&[1]);
        let outcome = map.apply_report(Entry {
            region: region.clone(),
            ..Entry::default()
        });
        assert_eq!(outcome, expected, "{region:?}");
        let is_unchanged = map.find(&first.start).unwrap().region == first;
        assert_eq!(is_unchanged, expected == ReportOutcome::Stale, "{region:?}");
    }
}

#[test]
fn a_frozen_region_neither_splits_nor_absorbs() {
    let [first, middle, last] = three_regions();
    // The unfrozen region can split, though not with the ID 0, and can absorb its neighbour.
    middle.split(MIDDLE_KEY, NEW_REGION_ID).unwrap();
    let invalid_id = 0;
    assert_eq!(middle.split(MIDDLE_KEY, invalid_id), Err(SplitError::SameId));
    assert_eq!(middle.check_can_absorb(&last), Ok(()));

    let frozen = frozen_for(&middle, &first);
    assert_eq!(frozen.split(MIDDLE_KEY, NEW_REGION_ID), Err(SplitError::Merging));
    assert_eq!(frozen.check_can_absorb(&last), Err(MergeError::Merging));
    assert_eq!(
        frozen.absorb(&frozen_for(&last, &frozen)),
        Err(MergeError::Merging)
    );
}

#[test]
fn a_region_absorbs_only_a_source_that_was_frozen_for_its_id_and_epoch() {
    let [target, source, other] = three_regions();
    let older_version = Epoch { version: 4, ..EPOCH };
    let older_conf_ver = Epoch { conf_ver: 2, ..EPOCH };
    for (id, epoch, is_absorbed) in [
        (target.id, EPOCH, true),
        (other.id, EPOCH, false),
        (target.id, older_version, false),
        (target.id, older_conf_ver, false),
    ] {
        let merging = PendingMerge { target: id, epoch };
        let frozen = source.freeze(merging).unwrap();
        assert_eq!(target.absorb(&frozen).is_ok(), is_absorbed, "{merging:?}");
    }
    // A source that is not frozen at all is rejected in the same way.
    assert_eq!(target.absorb(&source), Err(MergeError::TargetChanged));

    // A region cannot be frozen for a merge into itself.
    let into_itself = PendingMerge {
        target: source.id,
        epoch: EPOCH,
    };
    assert_eq!(source.freeze(into_itself), Err(MergeError::Merging));
}

#[test]
fn regions_with_a_learner_or_outside_a_keyspace_do_not_merge() {
    let [mut low, mut high, _] = three_regions();
    let mut with_learner = high.clone();
    with_learner.replicas[0].learner = true;
    assert_eq!(low.check_can_absorb(&high), Ok(()));
    assert_eq!(low.check_can_absorb(&with_learner), Err(MergeError::Placement));
    assert_eq!(with_learner.check_can_absorb(&low), Err(MergeError::Placement));

    // Unbounded regions reach outside the keyspace.
    low.start = Bytes::new();
    high.end = Bytes::new();
    assert_eq!(low.check_can_absorb(&high), Err(MergeError::NotAdjacent));
}

#[test]
fn merge_and_split_preserve_gc_timestamp_and_absorbed_ids() {
    for (target_gc_ts, source_gc_ts) in [(7, 9), (9, 7)] {
        let [mut target, mut source, _] = three_regions();
        target.collected = target_gc_ts;
        target.absorbed = vec![10];
        source.collected = source_gc_ts;
        source.absorbed = vec![20];
        let merged = target.absorb(&frozen_for(&source, &target)).unwrap();
        let (low, high) = merged.split(&source.start, NEW_REGION_ID).unwrap();
        for region in [merged, low, high] {
            // Each region keeps the later GC timestamp, both lists of absorbed IDs, and the source's ID.
            assert_eq!(region.collected, 9);
            assert_eq!(region.absorbed, [10, 20, source.id]);
        }
    }
}

#[test]
fn stale_map_does_not_mark_a_replica_as_leftover() {
    let [local, _, _] = three_regions();
    let store = 1;
    // The map has the replica's region, but lists no replica on this store. The replica is a leftover only if
    // the map's `conf_ver` is at least its own.
    for (conf_ver, expected) in [(EPOCH.conf_ver - 1, false), (EPOCH.conf_ver, true)] {
        let without_store = Region {
            epoch: Epoch { conf_ver, ..EPOCH },
            replicas: Vec::new(),
            ..local.clone()
        };
        let same_id = Some(&without_store);
        let covering = None;
        assert_eq!(is_leftover(&local, store, same_id, covering), expected);
    }

    // The map has only another region for the range. The replica is a leftover only if that region's version
    // is higher than its own.
    for (version, expected) in [(EPOCH.version, false), (EPOCH.version + 1, true)] {
        let other = Region {
            id: OTHER_REGION_ID,
            epoch: Epoch { version, ..EPOCH },
            ..local.clone()
        };
        let same_id = None;
        let covering = Some(&other);
        assert_eq!(is_leftover(&local, store, same_id, covering), expected);
    }
}
