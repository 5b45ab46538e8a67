//! Tests that each integrity check, on its own, refuses a log that has lost records.

use std::path::Path;
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use raft_engine::env::DefaultFileSystem;
use raft_engine::{Command, LogBatch};

use super::group::{KEY_GROUP, KEY_HARD_STATE};
use super::{GroupLog, Log, Mark};
use crate::config::LogConfig;
use crate::{Membership, OpenError};

const GROUP: u64 = 1;

struct OpenLog {
    log: Log<DefaultFileSystem>,
    group: GroupLog<DefaultFileSystem>,
}

fn open(dir: &Path) -> Result<OpenLog, OpenError> {
    let config = LogConfig {
        prefill_bytes: 0,
        ..LogConfig::default()
    };
    let mut log = Log::open(dir, &config, Arc::new(DefaultFileSystem))?;
    let group = log.open_group(GROUP, &Membership::default())?;
    Ok(OpenLog { log, group })
}

/// Writes entries 1 to 5 and a vote, applies `tamper` to the log and reopens it. Returns the last index of
/// the reopened log.
fn reopen_after(tamper: impl FnOnce(&mut OpenLog)) -> Result<u64, OpenError> {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path()).unwrap();
    let entry = |index| Entry {
        index,
        term: 2,
        ..Entry::default()
    };
    let hard_state = HardState {
        term: 2,
        vote: 3,
        commit: 5,
        ..HardState::default()
    };
    let mut batch = opened.log.new_batch();
    let entries = (1..=5).map(entry).collect();
    let forget_hard_state = false;
    opened
        .group
        .append(&mut batch, entries, Some(&hard_state), forget_hard_state)
        .unwrap();
    opened.log.commit(batch).unwrap();
    tamper(&mut opened);
    drop(opened);
    open(dir.path()).map(|opened| opened.group.last_entry_index())
}

/// Writes to raft-engine directly. The log's digest (a checksum over all records) is therefore not updated,
/// as when a record is lost on disk.
fn write_bypassing_digest(opened: &OpenLog, change: impl FnOnce(&mut LogBatch)) {
    let mut records = LogBatch::default();
    change(&mut records);
    opened.log.engine.write(&mut records, true).unwrap();
}

#[track_caller]
fn assert_damaged(outcome: Result<u64, OpenError>, expected: &str) {
    let is_refused = matches!(&outcome, Err(OpenError::Damaged { reason, .. }) if reason.contains(expected));
    assert!(is_refused, "{outcome:?}");
}

#[test]
fn a_log_that_lost_a_vote_or_a_groups_record_is_refused() {
    let untouched = reopen_after(|_| ());
    assert_eq!(untouched.unwrap(), 5);
    for key in [KEY_HARD_STATE, KEY_GROUP] {
        let delete_record = |records: &mut LogBatch| records.delete(GROUP, key.to_vec());
        let outcome = reopen_after(|opened| write_bypassing_digest(opened, delete_record));
        assert_damaged(outcome, "corrupt or missing");
    }
}

#[test]
fn a_log_that_lost_entries_at_either_end_is_refused() {
    // Entries that the log itself has compacted away are not a loss.
    let compacted = reopen_after(|opened| {
        let mut batch = opened.log.new_batch();
        opened.group.compact(&mut batch, 2).unwrap();
        opened.log.commit(batch).unwrap();
    });
    assert_eq!(compacted.unwrap(), 5);

    // raft-engine's `Compact` drops the entries before `index`, without the log's knowledge.
    let drop_first_entry = |records: &mut LogBatch| records.add_command(GROUP, Command::Compact { index: 2 });
    let outcome = reopen_after(|opened| write_bypassing_digest(opened, drop_first_entry));
    assert_damaged(outcome, "should have all from 1 to at least 5");

    let outcome = reopen_after(|opened| {
        let mut batch = opened.log.new_batch();
        // A commit index beyond the last entry is what a lost tail looks like.
        opened.group.set_committed(&mut batch, 6).unwrap();
        opened.log.commit(batch).unwrap();
    });
    assert_damaged(outcome, "should have all from 1 to at least 6");
}

#[test]
fn a_torn_mark_slot_falls_back_to_the_previous_number() {
    let dir = tempfile::tempdir().unwrap();
    let open_mark = || Mark::open(dir.path(), &Arc::new(DefaultFileSystem)).unwrap();
    let stored_number = || {
        let (_, number) = open_mark();
        number
    };
    // `MARK` holds the number of the last durable batch. Writes alternate between its two slots. In a new
    // file, they start with the second slot.
    let (mut mark, _) = open_mark();
    mark.write(1).unwrap();
    mark.write(2).unwrap();
    drop(mark);
    assert_eq!(stored_number(), 2);

    let path = dir.path().join("MARK");
    let mut bytes = std::fs::read(&path).unwrap();
    // Damage the first slot, which holds the number 2.
    bytes[1] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert_eq!(stored_number(), 1);
}

#[test]
fn bootstrap_fails_if_the_group_already_exists() {
    let dir = tempfile::tempdir().unwrap();
    let config = LogConfig {
        prefill_bytes: 0,
        ..LogConfig::default()
    };
    let members = [crate::Peer {
        id: 1,
        address: String::new(),
    }];
    let try_bootstrap =
        || crate::offline::bootstrap(dir.path(), &config, Arc::new(DefaultFileSystem), GROUP, &members);
    try_bootstrap().unwrap();
    assert!(matches!(try_bootstrap(), Err(OpenError::Config(_))));
}
