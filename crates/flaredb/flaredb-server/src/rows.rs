//! A cursor over the keys of a transactional range, whose cost follows the number of keys that it returns.
//!
//! One engine iterator reads the `write` table, and the live locks are merged in from memory. The records that
//! the iterator passes are kept, so reading a row usually needs no look-up of its own.

use std::ops::Bound;

use bytes::Bytes;
use flaredb_core::txn::{Lock, Reader, Write};
use kv_engine::Range;

use crate::lock_cache::LockIter;
use crate::mvcc::{self, Mvcc};
use crate::tables::{KeyBounds, StorageError, Tables};

/// Maximum number of one key's records that the cursor steps through. Beyond it, a seek is cheaper.
const MAX_STEPS_PER_KEY: usize = 8;

/// The keys in a range that have a lock or a write record. As a [`Reader`], it answers for any key, and
/// fastest for the key that [`Rows::next`] returned last.
pub(crate) struct Rows<'a> {
    mvcc: Mvcc<'a>,
    reverse: bool,
    locks: LockIter<'a>,
    /// The key that was read from `locks` but not returned yet.
    locked_key: Option<Bytes>,
    /// The range of `records`. It shrinks with each seek.
    bounds: KeyBounds,
    records: Range,
    /// The record that was read from `records` but belongs to the key after `history`.
    lookahead: Option<(Bytes, Bytes)>,
    history: History,
    /// Whether [`Rows::next`] has yet to return the key of `history`.
    is_history_ahead: bool,
    #[cfg(test)]
    steps: usize,
}

/// The write records that the cursor has read for one key.
#[derive(Default)]
struct History {
    key: Bytes,
    /// Commit timestamps with their encoded records, newest first, and starting at the key's newest record.
    records: Vec<(u64, Bytes)>,
    /// Whether the key has no older records.
    is_complete: bool,
}

impl<'a> Rows<'a> {
    /// Starts at the first key of `start..end` or, with `reverse`, at the last.
    pub(crate) fn new(
        mvcc: Mvcc<'a>,
        start: &'a [u8],
        end: &'a [u8],
        reverse: bool,
    ) -> Result<Rows<'a>, StorageError> {
        let has_encoded_keys = true;
        let bounds = Tables::table_bounds(start, end, has_encoded_keys);
        Ok(Rows {
            mvcc,
            reverse,
            locks: mvcc.encoded_locks(start, end)?,
            locked_key: None,
            records: mvcc.records(&bounds)?,
            bounds,
            lookahead: None,
            history: History::default(),
            is_history_ahead: false,
            #[cfg(test)]
            steps: 0,
        })
    }

    /// Returns the next key, or `None` at the end of the range.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, StorageError> {
        if !self.is_history_ahead {
            self.is_history_ahead = self.read_history()?;
        }
        if self.locked_key.is_none() {
            self.locked_key = self.next_locked_key()?;
        }
        if !self.is_history_ahead {
            return Ok(self.locked_key.take());
        }
        let written_key = &self.history.key;
        let comes_first = |key: &mut Bytes| {
            if self.reverse {
                *key > *written_key
            } else {
                *key < *written_key
            }
        };
        if let Some(locked_key) = self.locked_key.take_if(comes_first) {
            return Ok(Some(locked_key));
        }
        self.locked_key.take_if(|key| key == written_key);
        self.is_history_ahead = false;
        Ok(Some(written_key.clone()))
    }

    fn next_locked_key(&mut self) -> Result<Option<Bytes>, StorageError> {
        let next = if self.reverse {
            self.locks.next_back()
        } else {
            self.locks.next()
        };
        Ok(next.transpose()?.map(|(key, _)| key))
    }

    fn next_record(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        if let Some(record) = self.lookahead.take() {
            return Ok(Some(record));
        }
        #[cfg(test)]
        {
            self.steps += 1;
        }
        let next = if self.reverse {
            self.records.next_back()
        } else {
            self.records.next()
        };
        Ok(next.transpose()?)
    }

    /// Reads the records of the next written key into `history`. Returns false if there is no such key.
    fn read_history(&mut self) -> Result<bool, StorageError> {
        let Some((first_stored_key, first_record)) = self.next_record()? else {
            return Ok(false);
        };
        let (key, first_ts) = mvcc::decode_versioned_key(&first_stored_key)?;
        let (encoded_key, _) = mvcc::split_versioned_key(&first_stored_key)?;
        self.history.key = key;
        self.history.records.clear();
        self.history.records.push((first_ts, first_record));
        self.history.is_complete = true;
        while let Some((stored_key, record)) = self.next_record()? {
            let (other_encoded_key, commit_ts) = mvcc::split_versioned_key(&stored_key)?;
            if other_encoded_key != encoded_key {
                self.lookahead = Some((stored_key, record));
                break;
            }
            if self.history.records.len() == MAX_STEPS_PER_KEY {
                self.history.is_complete = false;
                self.seek_past_history()?;
                break;
            }
            self.history.records.push((commit_ts, record));
        }

        // In reverse, the oldest records come first. They are of no use without the newer ones.
        if self.reverse && self.history.is_complete {
            self.history.records.reverse();
        } else if self.reverse {
            self.history.records.clear();
        }
        Ok(true)
    }

    fn seek_past_history(&mut self) -> Result<(), StorageError> {
        let key = &self.history.key;
        if self.reverse {
            self.bounds.1 = Bound::Excluded(mvcc::encode_versioned_key(key, u64::MAX));
        } else {
            self.bounds.0 = Bound::Excluded(mvcc::encode_versioned_key(key, 0));
        }
        self.records = self.mvcc.records(&self.bounds)?;
        Ok(())
    }
}

impl Reader for Rows<'_> {
    type Error = StorageError;

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, StorageError> {
        self.mvcc.lock(key)
    }

    fn write(&self, key: &[u8], ts: u64) -> Result<Option<(u64, Write)>, StorageError> {
        if self.history.key != key {
            return self.mvcc.write(key, ts);
        }
        let mut records = self.history.records.iter();
        match records.find(|(commit_ts, _)| *commit_ts <= ts) {
            Some((commit_ts, record)) => Ok(Some((*commit_ts, mvcc::decode_write(record.clone())?))),
            None if self.history.is_complete => Ok(None),
            None => self.mvcc.write(key, ts),
        }
    }

    fn value(&self, key: &[u8], start_ts: u64) -> Result<Option<Bytes>, StorageError> {
        self.mvcc.value(key, start_ts)
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::Change;
    use kv_engine::{Engine, MemoryDisk};

    use super::*;

    #[test]
    fn a_scan_steps_over_few_versions_and_reads_what_a_look_up_reads() {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        let version_counts = [("a", 1), ("b", 500), ("c", 8), ("d", 9), ("e", 500)];
        let mut changes = Vec::new();
        for (key, count) in version_counts {
            for start_ts in 1..=count {
                let write = Write {
                    start_ts,
                    ..Write::default()
                };
                changes.push(Change::PutWrite(key.into(), 2 * start_ts, write));
            }
        }
        mvcc::write_changes(&tables, changes);
        let snapshot = tables.snapshot().unwrap();
        let mvcc = Mvcc::new(&tables, &snapshot);

        for reverse in [false, true] {
            let mut rows = Rows::new(mvcc, b"", b"", reverse).unwrap();
            let mut row_count = 0;
            while let Some(key) = rows.next().unwrap() {
                row_count += 1;
                for ts in [0, 2, 3, 16, 17, 18, 985, 986, 1_000, u64::MAX] {
                    assert_eq!(rows.write(&key, ts).unwrap(), mvcc.write(&key, ts).unwrap());
                }
            }
            assert_eq!(row_count, version_counts.len());
            assert!(
                rows.steps <= row_count * (MAX_STEPS_PER_KEY + 1),
                "{}",
                rows.steps
            );
        }
    }
}
