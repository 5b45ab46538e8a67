//! A few simulation seeds that are fast enough for the regular test run. `cargo xtask sim flaredb` runs many
//! more, including all planted bugs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use flaredb_sim::Bug;

const FIRST_SEED: u64 = 0;
/// Number of seeds that run in parallel.
const JOBS: usize = 1;

#[test]
fn region_replicas_survive_faults() {
    let seeds = 4;
    for members in [3, 5] {
        let summary =
            flaredb_sim::run_many(FIRST_SEED, seeds, members, JOBS, |_| {}).unwrap_or_else(|e| panic!("{e}"));
        assert!(summary.operations > 500, "{summary:?}");
    }
}

#[test]
fn regions_survive_splits_merges_and_moves() {
    let seeds = 2;
    for stores in [3, 5] {
        let summary = flaredb_sim::stores::run_many(FIRST_SEED, seeds, stores, JOBS, |_| {})
            .unwrap_or_else(|e| panic!("{e}"));
        assert!(summary.faults.service_event_count("Absorbed") > 0, "{summary:?}");
    }
}

#[test]
fn planted_state_machine_bugs_are_found() {
    let members = 3;
    for (bug, budget) in Bug::ALL {
        if let Bug::Machine(_) = bug {
            let report = flaredb_sim::find_bug(bug, FIRST_SEED, budget, members).unwrap();
            assert!(report.is_some(), "{} was not found in {budget} seeds", bug.name());
        }
    }
}

#[test]
fn planted_bugs_of_a_deciding_leader_are_found() {
    use flaredb_sim::stores::{self, Bug};

    let store_count = 3;
    for (bug, budget) in Bug::ALL {
        if matches!(bug, Bug::OutdatedDecision | Bug::UntrackedRead) {
            let report = stores::find_bug(bug, FIRST_SEED, budget, store_count).unwrap();
            assert!(report.is_some(), "{} was not found in {budget} seeds", bug.name());
        }
    }
}

#[test]
fn regression_seeds_pass() {
    // Pairs of a seed and a number of stores, each with the bug that it once found.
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
        flaredb_sim::stores::run_many(seed, 1, stores, JOBS, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    }
}
