//! The quick loop's share of the simulation of a region; `cargo xtask sim flaredb` runs the rest, planted bugs included.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use flaredb_sim::Bug;

#[test]
fn replicas_survive() {
    for members in [3, 5] {
        let summary = flaredb_sim::run_many(0, 4, members, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
        assert!(summary.operations > 500, "{summary:?}");
    }
}

#[test]
fn regions_survive_splits_merges_and_moves() {
    for stores in [3, 5] {
        let summary =
            flaredb_sim::stores::run_many(0, 2, stores, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
        assert!(summary.faults.noted("Absorbed") > 0, "{summary:?}");
    }
}

#[test]
fn bugs_of_the_machine_are_found() {
    for (bug, budget) in Bug::ALL {
        if let Bug::Machine(_) = bug {
            let found = flaredb_sim::find_bug(bug, 0, budget, 3).unwrap();
            assert!(found.is_some(), "{} was not found in {budget} seeds", bug.name());
        }
    }
}

#[test]
fn seeds_that_once_failed_pass() {
    let found = [
        // A split was lost with the power, and the log of the new region was not.
        (99, 3),
        // A late message for a store's earlier replica reached the next one.
        (254, 5),
        // A frozen source was removed as a leftover where its target had not been split off yet.
        (353, 3),
        // A replica slept through its removal.
        (1775, 5),
    ];
    for (seed, stores) in found {
        flaredb_sim::stores::run_many(seed, 1, stores, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    }
}
