//! Tests of the safety checks in region, merge and safe point logic when their input is incomplete or stale.

use bytes::Bytes;

use crate::keys::{DEFAULT, IAM, Mode, bounds};
use crate::map::{Entry, RegionMap, Report};
use crate::merge::{MergeError, Merging, is_leftover};
use crate::region::{Epoch, Region, Replica, SplitError};
use crate::safepoint::{Barrier, collectable};

const EPOCH: Epoch = Epoch {
    conf_ver: 3,
    version: 5,
};

/// Splits the transactional range of `DEFAULT` into three regions with IDs 1 to 3.
fn thirds() -> [Region; 3] {
    let (start, end) = bounds(Mode::Txn, DEFAULT);
    let borders = [start, Bytes::from("x\0\0\0g"), Bytes::from("x\0\0\0p"), end];
    [0_usize, 1, 2].map(|index| Region {
        id: index as u64 + 1,
        start: borders[index].clone(),
        end: borders[index + 1].clone(),
        epoch: EPOCH,
        replicas: vec![Replica {
            store: 1,
            learner: false,
        }],
        ..Region::default()
    })
}

fn map_of(ids: &[u64]) -> RegionMap {
    let mut map = RegionMap::default();
    for region in thirds() {
        if ids.contains(&region.id) {
            map.load(region);
        }
    }
    map
}

fn frozen_for(source: &Region, target: &Region) -> Region {
    let merging = Merging {
        target: target.id,
        epoch: target.epoch,
    };
    source.freeze(merging).unwrap()
}

#[test]
fn an_unknown_region_anywhere_in_a_keyspace_stops_collection() {
    assert_eq!(collectable(&map_of(&[1, 2, 3]), DEFAULT, |_| 9), 9);
    for known in [[2, 3], [1, 3], [1, 2]] {
        assert_eq!(collectable(&map_of(&known), DEFAULT, |_| 9), 0, "{known:?}");
    }

    // A gap must be found even when the other neighbouring regions are contiguous.
    let [_, middle, _] = thirds();
    let (low, high) = middle.split(b"x\0\0\0k", 4).unwrap();
    for half in [low, high] {
        let mut map = map_of(&[1, 3]);
        map.load(half);
        assert_eq!(collectable(&map, DEFAULT, |_| 9), 0);
    }
}

#[test]
fn the_least_settled_region_limits_collection() {
    for slow in 1..=3 {
        let settled = |id: u64| if id == slow { 5 } else { 9 };
        assert_eq!(collectable(&map_of(&[1, 2, 3]), DEFAULT, settled), 5);
    }
}

#[test]
fn a_barrier_without_keyspaces_holds_each_of_them_until_it_ends() {
    let barrier = Barrier {
        keyspaces: None,
        ts: 1,
        ends_at_ms: 100,
    };
    for keyspace in [None, Some(DEFAULT), Some(IAM)] {
        assert!(barrier.holds(keyspace, 99));
        assert!(!barrier.holds(keyspace, 100));
    }
}

#[test]
fn a_key_in_a_gap_is_not_attributed_to_a_neighbor() {
    let [_, middle, last] = thirds();
    let whole = map_of(&[1, 2, 3]);
    assert_eq!(whole.find(&middle.start).unwrap().region, middle);
    assert_eq!(whole.find_before(&last.start).unwrap().region, middle);

    let with_gap = map_of(&[1, 3]);
    assert_eq!(with_gap.find(&middle.start), None);
    assert_eq!(with_gap.find_before(&last.start), None);
}

#[test]
fn only_a_later_epoch_replaces_a_known_region() {
    let [first, _, _] = thirds();
    for (id, version, conf_ver, expected) in [
        (1, 4, 9, Report::Stale),
        (1, 5, 2, Report::Stale),
        (1, 5, 4, Report::Changed { gone: vec![] }),
        (1, 6, 1, Report::Changed { gone: vec![] }),
        (7, 4, 9, Report::Stale),
        (7, 5, 9, Report::Stale),
        (7, 6, 1, Report::Changed { gone: vec![1] }),
    ] {
        let region = Region {
            id,
            epoch: Epoch { conf_ver, version },
            ..first.clone()
        };
        let mut map = map_of(&[1]);
        let report = map.take(Entry {
            region: region.clone(),
            ..Entry::default()
        });
        assert_eq!(report, expected, "{region:?}");
        let is_unchanged = map.find(&first.start).unwrap().region == first;
        assert_eq!(is_unchanged, expected == Report::Stale, "{region:?}");
    }
}

#[test]
fn a_frozen_region_neither_splits_nor_absorbs() {
    let [first, middle, last] = thirds();
    let at = b"x\0\0\0k";
    middle.split(at, 4).unwrap();
    assert_eq!(middle.split(at, 0), Err(SplitError::SameId));
    assert_eq!(middle.takes(&last), Ok(()));

    let frozen = frozen_for(&middle, &first);
    assert_eq!(frozen.split(at, 4), Err(SplitError::Merging));
    assert_eq!(frozen.takes(&last), Err(MergeError::Merging));
    assert_eq!(
        frozen.absorb(&frozen_for(&last, &frozen)),
        Err(MergeError::Merging)
    );
}

#[test]
fn a_region_absorbs_only_a_source_that_was_frozen_for_its_id_and_epoch() {
    let [target, source, _] = thirds();
    for (id, version, conf_ver, is_absorbed) in [
        (1, 5, 3, true),
        (3, 5, 3, false),
        (1, 4, 3, false),
        (1, 5, 2, false),
    ] {
        let merging = Merging {
            target: id,
            epoch: Epoch { conf_ver, version },
        };
        let frozen = source.freeze(merging).unwrap();
        assert_eq!(target.absorb(&frozen).is_ok(), is_absorbed, "{merging:?}");
    }
    assert_eq!(target.absorb(&source), Err(MergeError::Changed));

    let into_itself = Merging {
        target: source.id,
        epoch: EPOCH,
    };
    assert_eq!(source.freeze(into_itself), Err(MergeError::Merging));
}

#[test]
fn regions_with_a_learner_or_outside_a_keyspace_do_not_merge() {
    let [mut low, mut high, _] = thirds();
    let mut learning = high.clone();
    learning.replicas[0].learner = true;
    assert_eq!(low.takes(&high), Ok(()));
    assert_eq!(low.takes(&learning), Err(MergeError::Placement));
    assert_eq!(learning.takes(&low), Err(MergeError::Placement));

    low.start = Bytes::new();
    high.end = Bytes::new();
    assert_eq!(low.takes(&high), Err(MergeError::Apart));
}

#[test]
fn merges_and_splits_remember_what_was_collected_and_absorbed() {
    for (of_target, of_source) in [(7, 9), (9, 7)] {
        let [mut target, mut source, _] = thirds();
        target.collected = of_target;
        target.absorbed = vec![10];
        source.collected = of_source;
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
fn an_outdated_map_makes_no_replica_a_leftover() {
    let [own, _, _] = thirds();
    for (conf_ver, expected) in [(2, false), (3, true)] {
        let without_store = Region {
            epoch: Epoch { conf_ver, ..EPOCH },
            replicas: Vec::new(),
            ..own.clone()
        };
        assert_eq!(is_leftover(&own, 1, Some(&without_store), None), expected);
    }
    for (version, expected) in [(5, false), (6, true)] {
        let other = Region {
            id: 7,
            epoch: Epoch { version, ..EPOCH },
            ..own.clone()
        };
        assert_eq!(is_leftover(&own, 1, None, Some(&other)), expected);
    }
}
