//! The simulation seeds that run with the ordinary tests. `cargo xtask sim chainfire` runs many more, and all
//! injected bugs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use chainfire_sim::Bug;

#[test]
fn clusters_of_three_and_five_pass_all_checks() {
    let first_seed = 0;
    let seeds = 3;
    let jobs = 1;
    for members in [3, 5] {
        let summary = chainfire_sim::run_many(first_seed, seeds, members, jobs, |_| {})
            .unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(summary.seeds, 3);
        // One seed is run twice, to check that the simulation is deterministic.
        assert_eq!(summary.repeated, 1);
        assert!(summary.operations > 500, "{summary:?}");
    }
}

#[test]
fn lost_watch_events_and_stale_reads_are_found() {
    let first_seed = 0;
    let members = 3;
    for bug in [Bug::LostWatchEvent, Bug::StaleRead, Bug::ReusedReadContext] {
        // The budget is the number of seeds within which the simulator must find the injected bug.
        let (_, budget) = Bug::ALL.into_iter().find(|(other, _)| *other == bug).unwrap();
        let report = chainfire_sim::find_bug(bug, first_seed, budget, members).unwrap();
        assert!(report.is_some(), "{} was not found in {budget} seeds", bug.name());
    }
}

fn assert_seed_passes(seed: u64, members: u64) {
    let seeds = 1;
    let jobs = 1;
    chainfire_sim::run_many(seed, seeds, members, jobs, |_| {}).unwrap_or_else(|e| panic!("{e}"));
}

/// Each of these seeds once failed, for the reason given above it. The second argument is the cluster's size.
#[test]
fn regression_seeds_pass() {
    // The result of a proposal from an earlier term reached the lease timers of a later term (a bug in the
    // simulation).
    assert_seed_passes(100_154, 3);
    // The run ended between a watcher's creation and its registration (a bug in the checker).
    assert_seed_passes(1147, 3);
    // A new leader first had to send a large snapshot to the only other member, which the checker did not
    // allow for.
    assert_seed_passes(1930, 3);
    // After a power cut, a member had an older membership than it had acted on, and needed the votes of
    // removed members.
    assert_seed_passes(4338, 3);
    // After a power cut, the log's `MARK` file was far behind, so a flipped bit in the last record looked
    // like a torn write.
    assert_seed_passes(4584, 3);
    // A lease was revoked and granted again with the same id before the expiry of the first grant was
    // applied.
    assert_seed_passes(581, 5);
    assert_seed_passes(5420, 3);
    // Snapshot chunks that arrived out of order were discarded, and resent only after a delay.
    assert_seed_passes(4749, 3);
    // A damaged learner was being promoted when the permanent fault began, leaving two of four voters (a bug
    // in the checker).
    assert_seed_passes(1284, 3);
    assert_seed_passes(6077, 3);
    // A watcher started at the compaction revision, which had put and deleted one key. The put had already
    // been reclaimed.
    assert_seed_passes(3736, 3);
}
