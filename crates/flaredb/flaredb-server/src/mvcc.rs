//! Reads the transaction tables (`lock`, `write` and `default`) from an engine snapshot, and stages changes
//! to them.
//!
//! As in TiKV, `lock` holds each key's current lock, `write` holds commit and rollback records by key and
//! commit timestamp, and `default` holds larger values by key and start timestamp. Keys with a timestamp are
//! stored in an order-preserving encoding; the keys of `lock` are stored as they are.

use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};
use flaredb_core::keys;
use flaredb_core::txn::{Change, Lock, Reader, Write};
use kv_engine::{Batch, Range, Snapshot};
use prost::Message;

use crate::tables::{StorageError, Tables, as_slices, key_bounds};

/// Length of the timestamp that follows an encoded key.
const TS_BYTES: usize = 8;

/// Encodes a key with a timestamp. The timestamp is inverted so that newer versions sort first.
fn encode_versioned_key(key: &[u8], ts: u64) -> Bytes {
    let encoded = keys::encode(key);
    let mut out = BytesMut::with_capacity(encoded.len() + TS_BYTES);
    out.put_slice(&encoded);
    out.put_u64(!ts);
    out.freeze()
}

/// The inverse of [`encode_versioned_key`].
pub(crate) fn decode_versioned_key(stored: &[u8]) -> Result<(Bytes, u64), StorageError> {
    let damaged = || StorageError::Corrupt("key of a version");
    let (key, rest) = keys::decode(stored).map_err(|_| damaged())?;
    let ts: [u8; TS_BYTES] = rest.try_into().map_err(|_| damaged())?;
    Ok((key, !u64::from_be_bytes(ts)))
}

fn decode_lock(stored: Bytes) -> Result<Lock, StorageError> {
    Lock::decode(stored).map_err(|_| StorageError::Corrupt("lock"))
}

/// A reader of the transaction tables in one engine snapshot.
pub(crate) struct Mvcc<'a> {
    tables: &'a Tables,
    snapshot: &'a Snapshot,
}

impl<'a> Mvcc<'a> {
    pub(crate) fn new(tables: &'a Tables, snapshot: &'a Snapshot) -> Mvcc<'a> {
        Mvcc { tables, snapshot }
    }

    /// Calls `visit` for each lock in `start..end`, in key order, until it returns `false`.
    pub(crate) fn locks(
        &self,
        start: &[u8],
        end: &[u8],
        mut visit: impl FnMut(Bytes, Lock) -> bool,
    ) -> Result<(), StorageError> {
        let range = key_bounds(start, end);
        for pair in self.snapshot.range(&self.tables.lock, as_slices(&range))? {
            let (key, stored) = pair?;
            if !visit(key, decode_lock(stored)?) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the distinct keys in `start..end` that have a lock or a write record, in ascending order or,
    /// with `reverse`, descending.
    pub(crate) fn keys(&self, start: &[u8], end: &[u8], reverse: bool) -> Result<MergedKeys, StorageError> {
        let locks = self
            .snapshot
            .range(&self.tables.lock, as_slices(&key_bounds(start, end)))?;
        let has_encoded_keys = true;
        let range = Tables::table_bounds(start, end, has_encoded_keys);
        let writes = self.snapshot.range(&self.tables.write, as_slices(&range))?;
        Ok(MergedKeys {
            locks,
            writes,
            reverse,
            next_lock: None,
            next_write: None,
            last_returned: None,
        })
    }
}

impl Reader for Mvcc<'_> {
    type Error = StorageError;

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, StorageError> {
        let stored = self.snapshot.get(&self.tables.lock, key)?;
        stored.map(decode_lock).transpose()
    }

    fn write(&self, key: &[u8], ts: u64) -> Result<Option<(u64, Write)>, StorageError> {
        // Newer versions sort first, so the range runs from `ts` down to timestamp 0.
        let from = encode_versioned_key(key, ts);
        let to = encode_versioned_key(key, 0);
        let range = (Bound::Included(from.as_ref()), Bound::Included(to.as_ref()));
        let Some(pair) = self.snapshot.range(&self.tables.write, range)?.next() else {
            return Ok(None);
        };
        let (stored_key, stored) = pair?;
        let (_, commit_ts) = decode_versioned_key(&stored_key)?;
        let write = Write::decode(stored).map_err(|_| StorageError::Corrupt("record"))?;
        Ok(Some((commit_ts, write)))
    }

    fn value(&self, key: &[u8], start_ts: u64) -> Result<Option<Bytes>, StorageError> {
        Ok(self
            .snapshot
            .get(&self.tables.default, &encode_versioned_key(key, start_ts))?)
    }
}

/// Merges the keys of the lock and write tables. Created by [`Mvcc::keys`].
pub(crate) struct MergedKeys {
    locks: Range,
    writes: Range,
    reverse: bool,
    next_lock: Option<Bytes>,
    next_write: Option<Bytes>,
    last_returned: Option<Bytes>,
}

impl MergedKeys {
    fn next_key(range: &mut Range, reverse: bool) -> Result<Option<Bytes>, StorageError> {
        let next = if reverse { range.next_back() } else { range.next() };
        Ok(next.transpose()?.map(|(key, _)| key))
    }

    /// Returns the next distinct key, or `None` at the end of the range.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, StorageError> {
        loop {
            if self.next_lock.is_none() {
                self.next_lock = MergedKeys::next_key(&mut self.locks, self.reverse)?;
            }
            if self.next_write.is_none()
                && let Some(stored) = MergedKeys::next_key(&mut self.writes, self.reverse)?
            {
                let (key, _commit_ts) = decode_versioned_key(&stored)?;
                self.next_write = Some(key);
            }
            let lock_first = match (&self.next_lock, &self.next_write) {
                (None, None) => return Ok(None),
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (Some(lock), Some(write)) if self.reverse => lock >= write,
                (Some(lock), Some(write)) => lock < write,
            };
            let key = if lock_first {
                self.next_lock.take()
            } else {
                self.next_write.take()
            };
            // A key occurs once for its lock and once for each of its records. Skip the repeats.
            if key.is_some() && key != self.last_returned {
                self.last_returned.clone_from(&key);
                return Ok(key);
            }
        }
    }
}

/// Adds the changes to a batch. Returns the number of bytes and of write records that they add.
pub(crate) fn stage(tables: &Tables, batch: &mut Batch, changes: Vec<Change>) -> (u64, u64) {
    let mut bytes = 0;
    let mut write_records = 0;
    for change in changes {
        match change {
            Change::PutLock(key, lock) => batch.put(&tables.lock, key.to_vec(), lock.encode_to_vec()),
            Change::DeleteLock(key) => batch.delete(&tables.lock, key.to_vec()),
            Change::PutWrite(key, ts, write) => {
                let record = write.encode_to_vec();
                bytes += (key.len() + record.len()) as u64;
                write_records += 1;
                batch.put(&tables.write, encode_versioned_key(&key, ts), record);
            }
            Change::DeleteWrite(key, ts) => batch.delete(&tables.write, encode_versioned_key(&key, ts)),
            Change::PutValue(key, ts, value) => {
                bytes += (key.len() + value.len()) as u64;
                // Copy the value: the engine may retain it, and it is a slice of the whole request.
                batch.put(&tables.default, encode_versioned_key(&key, ts), value.to_vec());
            }
            Change::DeleteValue(key, ts) => batch.delete(&tables.default, encode_versioned_key(&key, ts)),
        }
    }
    (bytes, write_records)
}

/// Removes a range from the transaction tables.
pub(crate) fn destroy(tables: &Tables, batch: &mut Batch, start: &[u8], end: &[u8]) {
    for (table, has_encoded_keys) in [
        (&tables.lock, false),
        (&tables.write, true),
        (&tables.default, true),
    ] {
        let range = Tables::table_bounds(start, end, has_encoded_keys);
        batch.delete_range(table, as_slices(&range));
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::LockKind;
    use kv_engine::{Engine, MemoryDisk};

    use super::*;

    #[test]
    fn keys_with_locks_or_records_come_once_in_order() {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        let lock = Lock {
            kind: LockKind::Put.into(),
            ..Lock::default()
        };
        let mut batch = Batch::new();
        let mut changes = Vec::new();
        for key in ["a", "b", "bb", "c"] {
            for ts in [3, 7] {
                changes.push(Change::PutWrite(
                    key.into(),
                    ts,
                    Write {
                        start_ts: ts,
                        ..Write::default()
                    },
                ));
            }
        }
        for key in ["B", "b", "d"] {
            changes.push(Change::PutLock(key.into(), lock.clone()));
        }
        stage(&tables, &mut batch, changes);
        tables.engine.write(batch).unwrap();
        let snapshot = tables.engine.snapshot().unwrap();
        let mvcc = Mvcc::new(&tables, &snapshot);
        let collect_keys = |start: &str, end: &str, reverse| {
            let mut keys = mvcc.keys(start.as_bytes(), end.as_bytes(), reverse).unwrap();
            let mut names = Vec::new();
            while let Some(key) = keys.next().unwrap() {
                names.push(String::from_utf8(key.to_vec()).unwrap());
            }
            names
        };
        assert_eq!(collect_keys("", "", false), ["B", "a", "b", "bb", "c", "d"]);
        assert_eq!(collect_keys("", "", true), ["d", "c", "bb", "b", "a", "B"]);
        assert_eq!(collect_keys("b", "c", false), ["b", "bb"]);
        assert_eq!(collect_keys("b", "c", true), ["bb", "b"]);
        let visible_ts = |ts| mvcc.write(b"b", ts).unwrap().map(|(commit_ts, _)| commit_ts);
        assert_eq!(
            [2, 3, 6, 7, u64::MAX].map(visible_ts),
            [None, Some(3), Some(3), Some(7), Some(7)]
        );
    }
}
