//! Tests of the scheduler: repairs, merges, balancing and convergence.
//!
//! Bare numbers are IDs: `region_entry(7, 1, &[1, 2, 3])` is region 7, led from store 1, on stores 1 to 3.

use super::*;
use crate::region::{Epoch, Replica};

const NOW_MS: u64 = 1_000_000;
/// The scheduler must converge within this many passes.
const MAX_PASSES: usize = 3_000;

/// Builds region `id`, which covers the raw keys from `id` to `id + 1` in `DEFAULT`, so that regions with
/// consecutive IDs are neighbours. It has a voter on each of `stores`, and is led from the store `leader`.
fn region_entry(id: u64, leader: u64, stores: &[u64]) -> Entry {
    let replicas = stores.iter().map(|store| Replica {
        store: *store,
        learner: false,
    });
    let key = |id: u64| [b"r\0\0\0".as_slice(), &id.to_be_bytes()].concat();
    Entry {
        region: Region {
            id,
            start: key(id).into(),
            end: key(id + 1).into(),
            epoch: Epoch::default(),
            replicas: replicas.collect(),
            ..Region::default()
        },
        leader,
        measured: true,
        ..Entry::default()
    }
}

/// Builds a cluster of live stores in one zone.
fn live_stores(ids: &[u64]) -> Vec<StoreView> {
    let view = |id: &u64| StoreView {
        id: *id,
        alive: true,
        ..StoreView::default()
    };
    ids.iter().map(view).collect()
}

fn with_dead_store(mut cluster: Vec<StoreView>, id: u64) -> Vec<StoreView> {
    cluster.push(StoreView {
        id,
        alive: false,
        dead: true,
        ..StoreView::default()
    });
    cluster
}

/// Returns one of stores 1 to 3, so that they lead consecutive regions in turn.
fn rotating_leader(region_id: u64) -> u64 {
    region_id % 3 + 1
}

fn default_options() -> ScheduleOptions {
    ScheduleOptions {
        replicas: 3,
        now_ms: NOW_MS,
        max_operators: 100,
        ..ScheduleOptions::default()
    }
}

fn merge_options() -> ScheduleOptions {
    ScheduleOptions {
        merge: Some(MergeThresholds {
            max_bytes: 100,
            max_keys: 10,
            min_age_ms: 1_000,
        }),
        ..default_options()
    }
}

/// Runs one scheduling pass, and returns each step with its region's ID.
fn plan(stores: &[StoreView], entries: &[Entry], options: &ScheduleOptions) -> Vec<(u64, Step)> {
    let refs: Vec<&Entry> = entries.iter().collect();
    let operators = schedule(stores, &refs, options).into_iter();
    operators.map(|o| (o.region, o.step)).collect()
}

/// Runs one scheduling pass with the default options, and returns only the steps.
fn steps(stores: &[StoreView], entries: &[Entry]) -> Vec<Step> {
    let planned = plan(stores, entries, &default_options());
    planned.into_iter().map(|(_, step)| step).collect()
}

/// Applies the first step of each pass to `entries`, as a region's leader would, until the scheduler has
/// nothing left to do. Returns the applied steps.
fn run_until_stable(
    stores: &[StoreView],
    entries: &mut Vec<Entry>,
    options: &ScheduleOptions,
) -> Vec<(u64, Step)> {
    let mut applied = Vec::new();
    for _ in 0..MAX_PASSES {
        let Some((id, step)) = plan(stores, entries, options).into_iter().next() else {
            return applied;
        };
        applied.push((id, step));
        let index = entries.iter().position(|e| e.region.id == id).unwrap();
        let entry = &mut entries[index];
        let replicas = &mut entry.region.replicas;
        match step {
            Step::TransferLeader(to) => entry.leader = to,
            Step::AddLearner(store) => replicas.push(Replica { store, learner: true }),
            Step::Promote(store) => replicas.iter_mut().find(|r| r.store == store).unwrap().learner = false,
            Step::Remove(store) => {
                // A removal must take neither the leader nor a voter that is still needed.
                replicas.retain(|r| r.store != store);
                let voters = replicas.iter().filter(|r| !r.learner).count();
                assert!(store != entry.leader && voters >= options.replicas, "{applied:?}");
            }
            Step::MergeInto(into) => {
                let source = entries.remove(index);
                let target = entries.iter_mut().find(|e| e.region.id == into).unwrap();
                target.region.start = source.region.start.min(target.region.start.clone());
                target.region.end = source.region.end.max(target.region.end.clone());
                target.keys += source.keys;
                target.bytes += source.bytes;
            }
        }
    }
    panic!("scheduling did not converge: {applied:?}");
}

#[test]
fn a_healthy_cluster_is_left_alone() {
    let entries = [
        region_entry(1, 1, &[1, 2, 3]),
        region_entry(2, 2, &[1, 2, 3]),
        region_entry(3, 3, &[1, 2, 3]),
    ];
    assert_eq!(steps(&live_stores(&[1, 2, 3]), &entries), []);

    // A briefly silent store triggers nothing.
    let mut with_silent_store = live_stores(&[1, 2, 3]);
    with_silent_store[2].alive = false;
    assert_eq!(steps(&with_silent_store, &entries), []);

    // A store is dead, but no other store can take its replicas.
    let cluster = with_dead_store(live_stores(&[1, 2]), 3);
    assert_eq!(steps(&cluster, &entries[..2]), []);
}

#[test]
fn a_dead_store_is_replaced_step_by_step() {
    // Store 3 is dead and store 4 is free. The test applies each planned step by hand.
    let cluster = with_dead_store(live_stores(&[1, 2, 4]), 3);
    let mut entries = [region_entry(1, 1, &[1, 2, 3])];
    assert_eq!(steps(&cluster, &entries), [Step::AddLearner(4)]);
    entries[0].region.replicas.push(Replica {
        store: 4,
        learner: true,
    });
    assert_eq!(steps(&cluster, &entries), [Step::Promote(4)]);
    entries[0].region.replicas.last_mut().unwrap().learner = false;
    assert_eq!(steps(&cluster, &entries), [Step::Remove(3)]);
    entries[0].region.replicas.retain(|replica| replica.store != 3);
    assert_eq!(steps(&cluster, &entries), []);

    // If the store returns before the removal, one surplus replica is removed, but not the leader's.
    let over_replicated = region_entry(1, 1, &[1, 2, 3, 4]);
    assert_eq!(
        steps(&live_stores(&[1, 2, 3, 4]), &[over_replicated]),
        [Step::Remove(4)]
    );
}

#[test]
fn leaders_are_spread() {
    // Store 1 leads all six regions.
    let mut entries: Vec<Entry> = (1..=6).map(|id| region_entry(id, 1, &[1, 2, 3])).collect();
    let cluster = live_stores(&[1, 2, 3]);
    assert_eq!(steps(&cluster, &entries), [Step::TransferLeader(2)]);
    run_until_stable(&cluster, &mut entries, &default_options());
    for store in 1..=3 {
        assert_eq!(entries.iter().filter(|e| e.leader == store).count(), 2);
    }
}

#[test]
fn a_new_store_gets_its_share() {
    // Eight regions are on stores 1 to 3. With store 4, the even share is 6 replicas.
    let mut entries: Vec<Entry> = (0..8)
        .map(|id| region_entry(id, rotating_leader(id), &[1, 2, 3]))
        .collect();
    run_until_stable(&live_stores(&[1, 2, 3, 4]), &mut entries, &default_options());
    for store in 1..=4 {
        let replica_count = entries
            .iter()
            .filter(|e| e.region.replica(store).is_some())
            .count();
        assert!(
            (5..=7).contains(&replica_count),
            "store {store} has {replica_count} of 24 replicas"
        );
    }
    assert!(entries.iter().all(|e| e.region.replicas.len() == 3));
}

#[test]
fn data_size_is_balanced_when_replica_counts_are_equal() {
    // Stores 1 to 3 hold twelve large regions, and stores 4 to 6 twelve empty ones. The even share is 6 large
    // replicas.
    let large = |id| Entry {
        bytes: 63 << 20,
        ..region_entry(id, rotating_leader(id), &[1, 2, 3])
    };
    let empty = |id| region_entry(id, rotating_leader(id) + 3, &[4, 5, 6]);
    let mut entries: Vec<Entry> = (0..12).map(large).chain((12..24).map(empty)).collect();
    run_until_stable(
        &live_stores(&[1, 2, 3, 4, 5, 6]),
        &mut entries,
        &default_options(),
    );
    for store in 1..=6 {
        let on_store = entries.iter().filter(|e| e.region.replica(store).is_some());
        let replica_count = on_store.filter(|e| e.bytes > 0).count();
        assert!(
            (5..=7).contains(&replica_count),
            "store {store} has {replica_count} of 36 large replicas"
        );
    }
}

#[test]
fn hot_regions_are_led_by_different_stores() {
    let entry_with_load = |id, leader, load| Entry {
        load,
        ..region_entry(id, leader, &[1, 2, 3])
    };
    let cluster = live_stores(&[1, 2, 3]);
    // The loads are those of regions 1 to 4. Store 1 leads the first two, and stores 2 and 3 one each.
    for (loads, expected) in [
        // Two hot regions are led by the same store.
        ([900, 1_000, 10, 10], Some((1, Step::TransferLeader(2)))),
        // Moving the only hot region would not lower the peak.
        ([0, 1_000, 10, 10], None),
        // The load is too low to matter, or already nearly even.
        ([90, 100, 0, 0], None),
        ([150, 500, 500, 500], None),
    ] {
        let entries = [
            entry_with_load(1, 1, loads[0]),
            entry_with_load(2, 1, loads[1]),
            entry_with_load(3, 2, loads[2]),
            entry_with_load(4, 3, loads[3]),
        ];
        let planned = plan(&cluster, &entries, &default_options());
        assert_eq!(planned.first().copied(), expected, "{loads:?}");

        // Nothing moves while any region has a new leader.
        let mut with_new_leader = entries.clone();
        with_new_leader[3].leader_since_ms = NOW_MS - 1;
        assert_eq!(
            plan(&cluster, &with_new_leader, &default_options()),
            [],
            "load data is still warming up"
        );
    }
}

struct Size {
    keys: u64,
    bytes: u64,
}

/// Builds a region of this size on stores 1 to 3.
fn sized_entry(id: u64, Size { keys, bytes }: Size) -> Entry {
    let leader = rotating_leader(id);
    Entry {
        keys,
        bytes,
        ..region_entry(id, leader, &[1, 2, 3])
    }
}

/// Three adjacent regions that are below the thresholds of [`merge_options`].
fn small_neighbours() -> [Entry; 3] {
    [
        sized_entry(1, Size { keys: 3, bytes: 20 }),
        sized_entry(2, Size { keys: 4, bytes: 30 }),
        sized_entry(3, Size { keys: 1, bytes: 10 }),
    ]
}

/// Plans for three live stores, with merging enabled.
fn plan_merges(entries: &[Entry]) -> Vec<(u64, Step)> {
    plan(&live_stores(&[1, 2, 3]), entries, &merge_options())
}

#[test]
fn small_neighbours_are_merged() {
    // Region 3 is left over, because its only neighbour is already in a pair.
    assert_eq!(plan_merges(&small_neighbours()), [(1, Step::MergeInto(2))]);
}

#[test]
fn large_or_separate_regions_are_not_merged() {
    // Together, two regions may have at most 10 keys and 100 bytes.
    let too_many_keys = [
        sized_entry(1, Size { keys: 6, bytes: 20 }),
        sized_entry(2, Size { keys: 5, bytes: 30 }),
    ];
    assert_eq!(plan_merges(&too_many_keys), []);
    let too_many_bytes = [
        sized_entry(1, Size { keys: 1, bytes: 60 }),
        sized_entry(2, Size { keys: 1, bytes: 50 }),
    ];
    assert_eq!(plan_merges(&too_many_bytes), []);
    let not_adjacent = [1, 3].map(|id| sized_entry(id, Size { keys: 1, bytes: 1 }));
    assert_eq!(plan_merges(&not_adjacent), []);

    // This start key is one byte short of the keyspace's prefix, so it sorts before the keyspace.
    let mut starts_outside_keyspace = small_neighbours();
    starts_outside_keyspace[0].region.start = bytes::Bytes::from_static(b"r\0\0");
    assert_eq!(plan_merges(&starts_outside_keyspace[..2]), []);
}

#[test]
fn an_unsettled_middle_region_prevents_merges() {
    // This is less than `min_age_ms` ago.
    const RECENTLY_MS: u64 = NOW_MS - 500;
    // Each change makes the middle region unfit for a merge, and both possible pairs include it.
    for change in [
        |e: &mut Entry| e.boundaries_since_ms = RECENTLY_MS,
        |e: &mut Entry| e.leader_since_ms = RECENTLY_MS,
        |e: &mut Entry| e.measured = false,
        |e: &mut Entry| e.region.merging = Some(crate::merge::PendingMerge::default()),
        |e: &mut Entry| e.leader = NO_LEADER,
        |e: &mut Entry| e.load = BUSY_REQUESTS_PER_S,
    ] {
        let mut entries = small_neighbours();
        change(&mut entries[1]);
        assert_eq!(plan_merges(&entries), []);
    }
}

#[test]
fn a_silent_store_or_an_excluded_region_prevents_merges() {
    let cluster = live_stores(&[1, 2, 3]);
    let small = small_neighbours();
    let mut with_silent_store = cluster.clone();
    with_silent_store[2].alive = false;
    assert_eq!(plan(&with_silent_store, &small, &merge_options()), []);
    let with_exclusion = ScheduleOptions {
        excluded_regions: BTreeSet::from([2]),
        ..merge_options()
    };
    assert_eq!(plan(&cluster, &small, &with_exclusion), []);
}

#[test]
fn a_region_moves_to_its_neighbour_before_they_are_merged() {
    let cluster = live_stores(&[1, 2, 3, 4, 5, 6]);
    // Region 1 starts on the stores `from` with this leader. Its neighbour, region 2, is on the stores `to`.
    for (from, leader, to) in [
        ([1, 2, 3], 1, [1, 2, 4]),
        ([1, 2, 3], 3, [1, 2, 4]),
        ([1, 2, 3], 2, [4, 5, 6]),
    ] {
        let mut entries = vec![region_entry(1, leader, &from), region_entry(2, to[0], &to)];
        // This makes region 2 the larger one, and so the target of the merge.
        entries[1].keys = 1;
        let applied = run_until_stable(&cluster, &mut entries, &merge_options());
        assert!(
            applied.contains(&(1, Step::MergeInto(2))),
            "{from:?} {to:?}: {applied:?}"
        );
        assert!(
            applied.iter().all(|(id, _)| *id == 1),
            "only the smaller one moves: {applied:?}"
        );
        assert_eq!(entries.len(), 1);
    }
}

#[test]
fn single_replicas_are_not_spread() {
    let entries = Vec::from_iter((1..9).map(|id| region_entry(id, 1, &[1])));
    let single = ScheduleOptions {
        replicas: 1,
        ..default_options()
    };
    assert_eq!(plan(&live_stores(&[1, 2]), &entries, &single), []);
}

#[test]
fn a_drained_store_keeps_its_replicas_until_there_are_others() {
    // Store 1 is draining and leads the region. Only store 4 can take its replica.
    let mut cluster = live_stores(&[1, 2, 3, 4]);
    cluster[0].draining = true;
    let mut entries = vec![region_entry(1, 1, &[1, 2, 3])];
    assert_eq!(steps(&cluster[..3], &entries), [], "no other store is available");
    let expected = [
        Step::AddLearner(4),
        Step::Promote(4),
        Step::TransferLeader(2),
        Step::Remove(1),
    ];
    assert_eq!(
        run_until_stable(&cluster, &mut entries, &default_options()),
        expected.map(|step| (1, step))
    );
}

/// Runs the scheduler to completion, then checks that no replica is on a leaving store and that each region
/// spans as many zones as possible.
fn run_and_check_placement(cluster: &[StoreView], entries: &mut Vec<Entry>, options: &ScheduleOptions) {
    run_until_stable(cluster, entries, options);
    let usable = cluster.iter().filter(|s| s.alive && !s.draining);
    let zone_of: BTreeMap<u64, usize> = usable.map(|s| (s.id, s.zone)).collect();
    let zone_count = zone_of.values().collect::<BTreeSet<_>>().len();
    for Entry { region, .. } in entries {
        // The lookup panics if a replica is on a store that is not usable.
        let used_zones: BTreeSet<usize> = region.replicas.iter().map(|r| zone_of[&r.store]).collect();
        assert_eq!(region.replicas.len(), 3, "{region:?}");
        assert_eq!(used_zones.len(), zone_count.min(3), "{region:?}");
    }
}

#[test]
fn two_hundred_stores_in_five_zones_get_their_shares() {
    let mut cluster = live_stores(&Vec::from_iter(1..=200));
    for (index, store) in cluster.iter_mut().enumerate() {
        store.zone = index % 5;
    }
    // All 130 regions start on stores 1 to 3. The even share is about 2 replicas.
    let mut entries = (0..130)
        .map(|id| region_entry(id, rotating_leader(id), &[1, 2, 3]))
        .collect();
    run_and_check_placement(&cluster, &mut entries, &default_options());
    for store in 1..=200 {
        let replica_count = entries
            .iter()
            .filter(|e| e.region.replica(store).is_some())
            .count();
        assert!(
            (1..=3).contains(&replica_count),
            "store {store} has {replica_count} of 390 replicas"
        );
    }
}

/// A store's random state is drawn from 0 to 5. Values other than these two leave the store healthy.
const STATE_DEAD: i32 = 0;
const STATE_DRAINING: i32 = 1;

/// Builds stores 1 to 9 from a random zone and state for each. Only stores 8 and 9 can be dead, and stores 1
/// to 3 are never draining, so that three stores always stay usable.
fn random_cluster(zones_and_states: Vec<(usize, i32)>, zone_count: usize) -> Vec<StoreView> {
    let mut cluster = Vec::new();
    for (id, (zone, state)) in (1_u64..).zip(zones_and_states) {
        let dead = id > 7 && state == STATE_DEAD;
        cluster.push(StoreView {
            id,
            alive: !dead,
            dead,
            draining: id > 3 && state == STATE_DRAINING,
            zone: zone % zone_count,
        });
    }
    cluster
}

proptest::proptest! {
    /// Nine stores in random zones and states hold regions on random sets of three stores.
    #[test]
    fn placement_converges_from_any_initial_state(
        zones_and_states in proptest::collection::vec((0..4_usize, 0..6), 9),
        zone_count in 1..=4_usize,
        placements in proptest::collection::vec(proptest::sample::subsequence(Vec::from_iter(1..=9), 3), 1..12),
        merge_enabled: bool,
    ) {
        let cluster = random_cluster(zones_and_states, zone_count);
        let mut entries = Vec::new();
        for (region_id, store_ids) in (0..).zip(placements) {
            let leader = store_ids[0];
            entries.push(region_entry(region_id, leader, &store_ids));
        }
        let options = if merge_enabled { merge_options() } else { default_options() };
        run_and_check_placement(&cluster, &mut entries, &options);
    }
}
