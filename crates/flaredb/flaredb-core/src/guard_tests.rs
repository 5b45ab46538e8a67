//! Tests of the safety checks in region, merge and safe point logic when their input is incomplete or stale.

use bytes::Bytes;

use crate::keys::{DEFAULT, IAM, Mode, bounds};
use crate::map::{Entry, RegionMap, ReportOutcome};
use crate::merge::{MergeError, PendingMerge, is_leftover};
use crate::region::{Epoch, Region, Replica, SplitError};
use crate::safepoint::{Barrier, collectable_ts};

const EPOCH: Epoch = Epoch {
    conf_ver: 3,
    version: 5,
};

/// Splits the transactional range of `DEFAULT` into three regions with IDs 1 to 3.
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
    // Every region is settled, that is free of locks, up to timestamp 9. A result of 0 collects nothing.
    assert_eq!(collectable_ts(&map_of(&[1, 2, 3]), DEFAULT, |_| 9), 9);
    for known in [[2, 3], [1, 3], [1, 2]] {
        assert_eq!(collectable_ts(&map_of(&known), DEFAULT, |_| 9), 0, "{known:?}");
    }

    // A gap must be found even when the other neighbouring regions are contiguous.
    let [_, middle, _] = three_regions();
    let (low, high) = middle.split(b"x\0\0\0k", 4).unwrap();
    for half in [low, high] {
        let mut map = map_of(&[1, 3]);
        map.load(half);
        assert_eq!(collectable_ts(&map, DEFAULT, |_| 9), 0);
    }
}

#[test]
fn the_least_settled_region_limits_collection() {
    for slow in 1..=3 {
        let settled = |id: u64| if id == slow { 5 } else { 9 };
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
    for keyspace in [None, Some(DEFAULT), Some(IAM)] {
        assert!(barrier.holds_back(keyspace, 99));
        assert!(!barrier.holds_back(keyspace, 100));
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
    for (id, version, conf_ver, expected) in [
        // The map has region 1 at version 5 and `conf_ver` 3. The version is compared first.
        (1, 4, 9, ReportOutcome::Stale),
        (1, 5, 2, ReportOutcome::Stale),
        (1, 5, 4, ReportOutcome::Changed { replaced: vec![] }),
        (1, 6, 1, ReportOutcome::Changed { replaced: vec![] }),
        // Another region with the same range needs a higher version.
        (7, 4, 9, ReportOutcome::Stale),
        (7, 5, 9, ReportOutcome::Stale),
        (7, 6, 1, ReportOutcome::Changed { replaced: vec![1] }),
    ] {
        let region = Region {
            id,
            epoch: Epoch { conf_ver, version },
            ..first.clone()
        };
        let mut map = map_of(&[1]);
        let report = map.apply_report(Entry {
            region: region.clone(),
            ..Entry::default()
        });
        assert_eq!(report, expected, "{region:?}");
        let is_unchanged = map.find(&first.start).unwrap().region == first;
        assert_eq!(is_unchanged, expected == ReportOutcome::Stale, "{region:?}");
    }
}

#[test]
fn a_frozen_region_neither_splits_nor_absorbs() {
    let [first, middle, last] = three_regions();
    let split_key = b"x\0\0\0k";
    middle.split(split_key, 4).unwrap();
    let invalid_id = 0;
    assert_eq!(middle.split(split_key, invalid_id), Err(SplitError::SameId));
    assert_eq!(middle.check_can_absorb(&last), Ok(()));

    let frozen = frozen_for(&middle, &first);
    assert_eq!(frozen.split(split_key, 4), Err(SplitError::Merging));
    assert_eq!(frozen.check_can_absorb(&last), Err(MergeError::Merging));
    assert_eq!(
        frozen.absorb(&frozen_for(&last, &frozen)),
        Err(MergeError::Merging)
    );
}

#[test]
fn a_region_absorbs_only_a_source_that_was_frozen_for_its_id_and_epoch() {
    let [target, source, _] = three_regions();
    for (id, version, conf_ver, is_absorbed) in [
        (1, 5, 3, true),
        (3, 5, 3, false), // another target
        (1, 4, 3, false), // an older version
        (1, 5, 2, false), // an older `conf_ver`
    ] {
        let merging = PendingMerge {
            target: id,
            epoch: Epoch { conf_ver, version },
        };
        let frozen = source.freeze(merging).unwrap();
        assert_eq!(target.absorb(&frozen).is_ok(), is_absorbed, "{merging:?}");
    }
    assert_eq!(target.absorb(&source), Err(MergeError::TargetChanged));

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
        let (low, high) = merged.split(&source.start, 4).unwrap();
        for region in [merged, low, high] {
            assert_eq!(region.collected, 9);
            assert_eq!(region.absorbed, [10, 20, 2]);
        }
    }
}

#[test]
fn stale_map_does_not_mark_a_replica_as_leftover() {
    let [local, _, _] = three_regions();
    // The map lists no replica on store 1. That counts only if its `conf_ver` is at least the replica's.
    for (conf_ver, expected) in [(2, false), (3, true)] {
        let without_store = Region {
            epoch: Epoch { conf_ver, ..EPOCH },
            replicas: Vec::new(),
            ..local.clone()
        };
        assert_eq!(is_leftover(&local, 1, Some(&without_store), None), expected);
    }
    // The map has another region for the range. That counts only if its version is higher.
    for (version, expected) in [(5, false), (6, true)] {
        let other = Region {
            id: 7,
            epoch: Epoch { version, ..EPOCH },
            ..local.clone()
        };
        assert_eq!(is_leftover(&local, 1, None, Some(&other)), expected);
    }
}
