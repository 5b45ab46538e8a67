//! A few simulation seeds that are fast enough for the regular test run. `cargo xtask sim flaredb` runs many
//! more, including all planted bugs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use flaredb_sim::Bug;

#[test]
fn region_replicas_survive_faults() {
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
        assert!(summary.faults.service_event_count("Absorbed") > 0, "{summary:?}");
    }
}

#[test]
fn planted_state_machine_bugs_are_found() {
    for (bug, budget) in Bug::ALL {
        if let Bug::Machine(_) = bug {
            let report = flaredb_sim::find_bug(bug, 0, budget, 3).unwrap();
            assert!(report.is_some(), "{} was not found in {budget} seeds", bug.name());
        }
    }
}

#[test]
fn regression_seeds_pass() {
    let regressions = [
        // A power loss undid a split, but the new region's log survived.
        (99, 3),
        // A delayed message for a store's earlier replica reached its new replica.
        (254, 5),
        // A frozen merge source was removed as stale on a store where its target had not been split off yet.
        (353, 3),
        // A sleeping replica missed its own removal.
        (1775, 5),
    ];
    for (seed, stores) in regressions {
        flaredb_sim::stores::run_many(seed, 1, stores, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    }
}
