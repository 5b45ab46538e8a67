//! A short run of the fencing simulation for the regular test suite. `cargo xtask sim fence` runs the full
//! one.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use plasmavmc_sim::{Bug, find_bug, run_many};

#[test]
fn no_disk_is_opened_twice_and_no_guest_is_stopped_needlessly() {
    let first_seed = 0;
    let seeds = 60;
    let jobs = 2;
    let summary = run_many(first_seed, seeds, jobs, |_| {}).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(summary.seeds, seeds);
    // One of the seeds is run twice, to check that it is deterministic.
    assert_eq!(summary.repeated, 1);
}

#[test]
fn planted_guard_bugs_are_detected() {
    for bug in [
        Bug::NeverKills,
        Bug::QuorumLossIsPartition,
        Bug::KillsLocal,
        Bug::KeepsDefaultLease,
    ] {
        let (_, budget) = Bug::ALL.into_iter().find(|(other, _)| *other == bug).unwrap();
        let report = find_bug(bug, 0, budget).unwrap();
        assert!(report.is_some(), "{} was not found in {budget} seeds", bug.name());
    }
}
