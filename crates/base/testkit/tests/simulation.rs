//! Runs a small number of simulation seeds as part of the ordinary tests. `cargo xtask sim --seeds 500` runs
//! more.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use testkit::sim::registers::{self as sim, Bug};

/// Runs `seeds` on one thread, and panics at the first violation.
fn run_seeds(seeds: std::ops::Range<u64>, members: u64) -> testkit::sim::Summary {
    let count = seeds.end - seeds.start;
    let jobs = 1;
    sim::run_many(seeds.start, count, members, jobs, |_| {}).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn three_member_cluster_has_no_violations() {
    let seeds = test_env::size(16, 40);
    let summary = run_seeds(0..seeds, 3);
    assert_eq!(summary.seeds, seeds);
    assert!(summary.operations > 4_000, "{summary:?}");
}

#[test]
fn five_member_cluster_has_no_violations() {
    let seeds = test_env::size(10, 20);
    let summary = run_seeds(1_000..1_000 + seeds, 5);
    assert_eq!(summary.seeds, seeds);
}

#[test]
fn every_planted_bug_is_found_within_its_budget() {
    for (bug, budget) in Bug::ALL {
        let failing_run = sim::find_bug(bug, 0, budget, 3).unwrap();
        let report = failing_run.unwrap_or_else(|| panic!("{} was not found in {budget} seeds", bug.name()));
        eprintln!(
            "{}: seed {}: {}",
            bug.name(),
            report.options.seed,
            report.violation.unwrap()
        );
    }
}

#[test]
fn regression_seeds_pass() {
    let regression_seeds = [
        // All members share one thread, and therefore raft-engine's block cache
        // (docs/decisions/0012-one-host-per-thread.md).
        (1000, 5),
        // A snapshot's metadata is captured before a membership change, and the snapshot is sent after it.
        (183, 5),
        // A leader applies its own removal and continues to lead.
        (10_004, 3),
        // A removed member stops, and the leader fails before a follower knows that the removal is committed.
        (3804, 3),
    ];
    for (seed, members) in regression_seeds {
        run_seeds(seed..seed + 1, members);
    }
}
