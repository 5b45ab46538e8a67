//! The simulation seeds that run with the ordinary tests. `cargo xtask sim chainfire` runs many more, and all
//! injected bugs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use chainfire_sim::Bug;

#[test]
fn clusters_of_three_and_five_pass_all_checks() {
    for members in [3, 5] {
        let summary = chainfire_sim::run_many(0, 3, members, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!((summary.seeds, summary.repeated), (3, 1));
        assert!(summary.operations > 500, "{summary:?}");
    }
}

#[test]
fn lost_watch_events_and_stale_reads_are_found() {
    for bug in [Bug::LostWatchEvent, Bug::StaleRead, Bug::ReusedReadContext] {
        let (_, budget) = Bug::ALL.into_iter().find(|(other, _)| *other == bug).unwrap();
        let report = chainfire_sim::find_bug(bug, 0, budget, 3).unwrap();
        assert!(report.is_some(), "{} was not found in {budget} seeds", bug.name());
    }
}

#[test]
fn regression_seeds_pass() {
    // The result of a proposal from an earlier term reached the lease timers of a later term (a bug in the
    // simulation).
    chainfire_sim::run_many(100_154, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // The run ended between a watcher's creation and its registration (a bug in the checker).
    chainfire_sim::run_many(1147, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // A new leader first had to send a large snapshot to the only other member, which the checker did not
    // allow for.
    chainfire_sim::run_many(1930, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // After a power cut, a member had an older membership than it had acted on, and needed the votes of
    // removed members.
    chainfire_sim::run_many(4338, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // After a power cut, the log's `MARK` file was far behind, so a flipped bit in the last record looked
    // like a torn write.
    chainfire_sim::run_many(4584, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // A lease was revoked and granted again with the same id before the expiry of the first grant was
    // applied.
    chainfire_sim::run_many(581, 1, 5, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    chainfire_sim::run_many(5420, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // Snapshot chunks that arrived out of order were discarded, and resent only after a delay.
    chainfire_sim::run_many(4749, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // A damaged learner was being promoted when the permanent fault began, leaving two of four voters (a bug
    // in the checker).
    chainfire_sim::run_many(1284, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    chainfire_sim::run_many(6077, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
    // A watcher started at the compaction revision, which had put and deleted one key. The put had already
    // been reclaimed.
    chainfire_sim::run_many(3736, 1, 3, 1, |_| {}).unwrap_or_else(|e| panic!("{e}"));
}
