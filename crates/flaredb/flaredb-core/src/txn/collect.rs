//! Garbage collection of versions that no reader can see any more.
//!
//! ```text
//!   commit_ts:  9 put   7 put   5 lock   4 put   2 put        safe point 6
//!               kept    kept    removed  kept    removed      a reader at 6 sees the value put at 4
//! ```
//! Of the records at or before the safe point, only the newest put or delete is visible to readers at or
//! after it. The others are removed. If the visible record is a delete, it is removed too, but last, so that
//! an interrupted collection cannot resurrect an older value.
//!
//! The caller must guarantee two things:
//!
//! - No transaction that started at or before the safe point holds a lock anywhere in the keyspace. Resolving
//!   such a lock could need a primary's record that has been removed.
//! - From the first removal on, such transactions are rejected with
//!   [`KeyError::TooOld`](super::KeyError::TooOld), because the rollback records that would have stopped them
//!   are removed too.

use bytes::Bytes;

use super::{Change, Reader, Write, WriteKind};

/// The removals that garbage collection makes for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcChanges {
    pub changes: Vec<Change>,
    /// The number of write records that `changes` removes.
    pub records: usize,
}

/// Removes up to `limit` records of `key` that are invisible at or after `safe_point`. Reads at such
/// timestamps return the same results after every call, so the work can be split up and interleaved with
/// other commands.
pub fn collect<R: Reader>(
    reader: &R,
    key: &Bytes,
    safe_point: u64,
    limit: usize,
) -> Result<GcChanges, R::Error> {
    let mut removals = GcChanges::default();
    let mut visible_record: Option<(u64, WriteKind)> = None;
    let mut seek_ts = safe_point;
    while let Some((commit_ts, write)) = reader.write(key, seek_ts)? {
        let is_newest_change =
            visible_record.is_none() && matches!(write.kind(), WriteKind::Put | WriteKind::Delete);
        if is_newest_change {
            visible_record = Some((commit_ts, write.kind()));
        } else if removals.records < limit {
            removals.remove(key, commit_ts, &write);
        } else {
            // The limit is reached. A visible delete must stay, because it still hides older records.
            return Ok(removals);
        }
        if commit_ts == 0 {
            break;
        }
        seek_ts = commit_ts - 1;
    }
    // All older records are gone, so a visible delete can be removed as well.
    if let Some((commit_ts, WriteKind::Delete)) = visible_record
        && removals.records < limit
    {
        removals.changes.push(Change::DeleteWrite(key.clone(), commit_ts));
        removals.records += 1;
    }
    Ok(removals)
}

impl GcChanges {
    fn remove(&mut self, key: &Bytes, commit_ts: u64, write: &Write) {
        let has_separate_value = write.kind() == WriteKind::Put && write.inline.is_none();
        if has_separate_value {
            self.changes
                .push(Change::DeleteValue(key.clone(), write.start_ts));
        }
        self.changes.push(Change::DeleteWrite(key.clone(), commit_ts));
        self.records += 1;
    }
}

/// The part of a write record that [`GarbageCounter`] needs.
#[derive(Clone, Copy, Debug)]
struct Record {
    commit_ts: u64,
    kind: WriteKind,
}

/// Counts the records that [`collect`] would remove. Call `add_record` for each record of a key, newest
/// first, and then `finish_key` before the next key.
#[derive(Clone, Debug)]
pub struct GarbageCounter {
    safe_point: u64,
    /// The kind of the current key's record that is visible at the safe point.
    visible_kind: Option<WriteKind>,
    /// The number of the current key's records at or before the safe point, other than the visible record.
    invisible_records: usize,
    /// The current key's two oldest records after the safe point.
    oldest_after_safe_point: Option<Record>,
    second_oldest_after_safe_point: Option<Record>,
    /// `u64::MAX` until a record is found that will produce garbage.
    next_garbage_ts: u64,
}

impl GarbageCounter {
    pub fn new(safe_point: u64) -> GarbageCounter {
        GarbageCounter {
            safe_point,
            visible_kind: None,
            invisible_records: 0,
            oldest_after_safe_point: None,
            second_oldest_after_safe_point: None,
            next_garbage_ts: u64::MAX,
        }
    }

    /// Accounts for the next record of the current key.
    pub fn add_record(&mut self, commit_ts: u64, kind: WriteKind) {
        if commit_ts > self.safe_point {
            // Records arrive newest first, so this record is the oldest so far.
            self.second_oldest_after_safe_point = self.oldest_after_safe_point;
            self.oldest_after_safe_point = Some(Record { commit_ts, kind });
        } else if self.visible_kind.is_none() && matches!(kind, WriteKind::Put | WriteKind::Delete) {
            self.visible_kind = Some(kind);
        } else {
            self.invisible_records += 1;
        }
    }

    /// Finishes the current key and returns how many of its records can be removed.
    pub fn finish_key(&mut self) -> usize {
        let mut removable = self.invisible_records;
        if self.visible_kind == Some(WriteKind::Delete) {
            removable += 1;
        }

        if let Some(record) = self.next_record_to_produce_garbage() {
            self.next_garbage_ts = self.next_garbage_ts.min(record.commit_ts);
        }

        self.visible_kind = None;
        self.invisible_records = 0;
        self.oldest_after_safe_point = None;
        self.second_oldest_after_safe_point = None;
        removable
    }

    /// Returns the current key's first record that will produce garbage when the safe point passes it.
    fn next_record_to_produce_garbage(&self) -> Option<Record> {
        let oldest = self.oldest_after_safe_point?;
        let has_visible_value = self.visible_kind == Some(WriteKind::Put);
        if oldest.kind == WriteKind::Put && !has_visible_value {
            // A key's first value supersedes nothing, so garbage appears only with the record after it.
            return self.second_oldest_after_safe_point;
        }
        // The oldest record either supersedes the visible value or is removable itself.
        Some(oldest)
    }

    /// Returns the earliest safe point at which the records seen so far will yield more garbage.
    pub fn next_garbage_ts(&self) -> u64 {
        self.next_garbage_ts
    }
}
