//! Giving back what nobody can read any more.
//!
//! ```text
//!   commit_ts:  9 put   7 put   5 lock   4 put   2 put        safe point 6
//!               kept    kept    gone     kept    gone         a reader at 6 sees what was put at 4
//! ```
//! Of the records at or before the safe point a reader there, or later, sees one: the newest that gave a value or deleted
//! it. The others go; a deletion goes last, with nothing under it.
//!
//! The caller's rules: no transaction that began at or before the safe point holds a lock anywhere in the keyspace, or a
//! secondary's lock would ask for a record that is gone; and from the first removal on nobody may begin one there
//! ([`KeyError::TooOld`](super::KeyError::TooOld)): the notes that keep rolled back transactions out go, too.

use bytes::Bytes;

use super::{Change, Reader, Write, WriteKind};

/// What can go of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// The changes.
    pub changes: Vec<Change>,
    /// How many records they remove.
    pub records: usize,
}

/// Removes at most `limit` records of a key that nobody sees at or after `safe_point`. In any number of calls, with
/// anything in between, what such a reader sees stays the same.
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
    // Nothing lies under it any more.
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

/// Finds what [`collect`] would remove, from the records of one key after the other, newest first.
#[derive(Clone, Debug)]
pub struct Survey {
    safe_point: u64,
    seen: Option<WriteKind>,
    garbage: usize,
    /// The two earliest records behind the safe point, the earliest last.
    later: [Option<(u64, WriteKind)>; 2],
    due: u64,
}

impl Survey {
    /// Begins with no key.
    pub fn new(safe_point: u64) -> Survey {
        Survey {
            safe_point,
            seen: None,
            garbage: 0,
            later: [None; 2],
            due: u64::MAX,
        }
    }

    /// The next record of the key.
    pub fn see(&mut self, commit_ts: u64, kind: WriteKind) {
        if commit_ts > self.safe_point {
            self.later = [self.later[1], Some((commit_ts, kind))];
        } else if self.seen.is_none() && matches!(kind, WriteKind::Put | WriteKind::Delete) {
            self.seen = Some(kind);
        } else {
            self.garbage += 1;
        }
    }

    /// The key has no more records: how many of them can go.
    pub fn end_key(&mut self) -> usize {
        let gone = self.garbage + usize::from(self.seen == Some(WriteKind::Delete));
        let kept = self.seen == Some(WriteKind::Put);
        let [second, first] = self.later;
        let next = match first {
            // The only value stays, until there is another one.
            Some((_, WriteKind::Put)) if !kept => second,
            first => first,
        };
        self.due = self.due.min(next.map_or(u64::MAX, |(ts, _)| ts));
        self.seen = None;
        self.garbage = 0;
        self.later = [None; 2];
        gone
    }

    /// The earliest safe point at which there will be something again, as far as the records tell.
    pub fn due(&self) -> u64 {
        self.due
    }
}
