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
pub struct Collected {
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
) -> Result<Collected, R::Error> {
    let mut out = Collected::default();
    let mut seen: Option<(u64, WriteKind)> = None;
    let mut at = safe_point;
    while let Some((commit_ts, write)) = reader.write(key, at)? {
        if seen.is_none() && matches!(write.kind(), WriteKind::Put | WriteKind::Delete) {
            seen = Some((commit_ts, write.kind()));
        } else if out.records < limit {
            out.remove(key, commit_ts, &write);
        } else {
            return Ok(out);
        }
        if commit_ts == 0 {
            break;
        }
        at = commit_ts - 1;
    }
    // All older records are gone, so a visible delete can be removed as well.
    if let Some((commit_ts, WriteKind::Delete)) = seen
        && out.records < limit
    {
        out.changes.push(Change::DeleteWrite(key.clone(), commit_ts));
        out.records += 1;
    }
    Ok(out)
}

impl Collected {
    fn remove(&mut self, key: &Bytes, commit_ts: u64, write: &Write) {
        if write.kind() == WriteKind::Put && write.inline.is_none() {
            self.changes
                .push(Change::DeleteValue(key.clone(), write.start_ts));
        }
        self.changes.push(Change::DeleteWrite(key.clone(), commit_ts));
        self.records += 1;
    }
}

/// Counts the records that [`collect`] would remove. It is fed the records of one key at a time, newest
/// first.
#[derive(Clone, Debug)]
pub struct Survey {
    safe_point: u64,
    /// The kind of the current key's record that is visible at the safe point.
    seen: Option<WriteKind>,
    garbage: usize,
    /// The current key's two oldest records after the safe point, oldest last.
    later: [Option<(u64, WriteKind)>; 2],
    due: u64,
}

impl Survey {
    pub fn new(safe_point: u64) -> Survey {
        Survey {
            safe_point,
            seen: None,
            garbage: 0,
            later: [None; 2],
            due: u64::MAX,
        }
    }

    /// Accounts for the next record of the current key.
    pub fn see(&mut self, commit_ts: u64, kind: WriteKind) {
        if commit_ts > self.safe_point {
            self.later = [self.later[1], Some((commit_ts, kind))];
        } else if self.seen.is_none() && matches!(kind, WriteKind::Put | WriteKind::Delete) {
            self.seen = Some(kind);
        } else {
            self.garbage += 1;
        }
    }

    /// Finishes the current key and returns how many of its records can be removed.
    pub fn end_key(&mut self) -> usize {
        let gone = self.garbage + usize::from(self.seen == Some(WriteKind::Delete));
        let kept = self.seen == Some(WriteKind::Put);
        let [second, first] = self.later;
        let next = match first {
            // A key's first value supersedes nothing, so garbage appears only with the record after it.
            Some((_, WriteKind::Put)) if !kept => second,
            first => first,
        };
        self.due = self.due.min(next.map_or(u64::MAX, |(ts, _)| ts));
        self.seen = None;
        self.garbage = 0;
        self.later = [None; 2];
        gone
    }

    /// Returns the earliest safe point at which the records seen so far will yield more garbage.
    pub fn due(&self) -> u64 {
        self.due
    }
}
