//! Reads the transaction tables (`lock`, `write` and `default`) from a snapshot, and stages changes
//! to them.
//!
//! As in TiKV, `lock` holds each key's current lock, `write` holds commit and rollback records by key and
//! commit timestamp, and `default` holds larger values by key and start timestamp. Keys with a timestamp are
//! stored in an order-preserving encoding; the keys of `lock` are stored as they are.

use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};
use flaredb_core::keys;
use flaredb_core::txn::{Change, Lock, Reader, Write};
use kv_engine::Range;
use prost::Message;

use crate::live_locks::{TableBatch, TableSnapshot};
use crate::lock_cache::{LockEdit, LockIter};
use crate::tables::{KeyBounds, StorageError, Tables, as_slices};
use crate::txn_record::{StoredChange, TxnTable};

/// Length of the timestamp that follows an encoded key.
const TS_BYTES: usize = 8;

/// Encodes a key with a timestamp. The timestamp is inverted so that newer versions sort first.
pub(crate) fn encode_versioned_key(key: &[u8], ts: u64) -> Bytes {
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

/// Splits a stored key into the encoded key and the timestamp, which is cheaper than decoding it.
pub(crate) fn split_versioned_key(stored: &[u8]) -> Result<(&[u8], u64), StorageError> {
    let parts = stored.split_last_chunk::<TS_BYTES>();
    let (encoded_key, ts) = parts.ok_or(StorageError::Corrupt("key of a version"))?;
    Ok((encoded_key, !u64::from_be_bytes(*ts)))
}

fn decode_lock(stored: Bytes) -> Result<Lock, StorageError> {
    Lock::decode(stored).map_err(|_| StorageError::Corrupt("lock"))
}

pub(crate) fn decode_write(stored: Bytes) -> Result<Write, StorageError> {
    Write::decode(stored).map_err(|_| StorageError::Corrupt("record"))
}

/// A reader of the transaction tables in one snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Mvcc<'a> {
    tables: &'a Tables,
    snapshot: &'a TableSnapshot,
}

impl<'a> Mvcc<'a> {
    pub(crate) fn new(tables: &'a Tables, snapshot: &'a TableSnapshot) -> Mvcc<'a> {
        Mvcc { tables, snapshot }
    }

    /// Calls `visit` for each lock in `start..end`, in key order, until it returns `false`.
    pub(crate) fn locks(
        &self,
        start: &[u8],
        end: &[u8],
        mut visit: impl FnMut(Bytes, Lock) -> bool,
    ) -> Result<(), StorageError> {
        for pair in self.snapshot.locks(start, end)? {
            let (key, stored) = pair?;
            if !visit(key, decode_lock(stored)?) {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn encoded_locks(self, start: &'a [u8], end: &'a [u8]) -> Result<LockIter<'a>, StorageError> {
        Ok(self.snapshot.locks(start, end)?)
    }

    /// Returns the pairs of the `write` table within `bounds`, as they are stored.
    pub(crate) fn records(&self, bounds: &KeyBounds) -> Result<Range, StorageError> {
        Ok(self.snapshot.range(&self.tables.write, as_slices(bounds))?)
    }
}

impl Reader for Mvcc<'_> {
    type Error = StorageError;

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, StorageError> {
        self.snapshot.lock(key)?.map(decode_lock).transpose()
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
        let (_, commit_ts) = split_versioned_key(&stored_key)?;
        Ok(Some((commit_ts, decode_write(stored)?)))
    }

    fn value(&self, key: &[u8], start_ts: u64) -> Result<Option<Bytes>, StorageError> {
        Ok(self
            .snapshot
            .get(&self.tables.default, &encode_versioned_key(key, start_ts))?)
    }
}

pub(crate) fn encode_change(change: Change) -> StoredChange {
    let no_ts = 0;
    let (table, key, ts, value) = match change {
        Change::PutLock(key, lock) => (TxnTable::Lock, key, no_ts, Some(lock.encode_to_vec().into())),
        Change::DeleteLock(key) => (TxnTable::Lock, key, no_ts, None),
        Change::PutWrite(key, ts, write) => (TxnTable::Write, key, ts, Some(write.encode_to_vec().into())),
        Change::DeleteWrite(key, ts) => (TxnTable::Write, key, ts, None),
        Change::PutValue(key, ts, value) => (TxnTable::Value, key, ts, Some(value)),
        Change::DeleteValue(key, ts) => (TxnTable::Value, key, ts, None),
    };
    StoredChange {
        table: table.into(),
        key,
        ts,
        value,
    }
}

/// Adds the changes to a batch. Returns the number of bytes and of write records that they add.
///
/// Keys and values stay in memory, so they must not be slices of a larger buffer. Those that were decoded from
/// a log entry are not.
pub(crate) fn stage(
    tables: &Tables,
    batch: &mut TableBatch,
    changes: impl IntoIterator<Item = StoredChange>,
) -> Result<(u64, u64), StorageError> {
    let mut bytes = 0;
    let mut write_records = 0;
    for StoredChange {
        table,
        key,
        ts,
        value,
    } in changes
    {
        let table = TxnTable::try_from(table)
            .map_err(|_| StorageError::Corrupt("entry of the log (a later release wrote it)"))?;
        let keyspace = match table {
            TxnTable::Write => &tables.write,
            TxnTable::Value => &tables.default,
            TxnTable::Lock => {
                let edit = match value {
                    Some(lock) => LockEdit::Put(key, lock),
                    None => LockEdit::Delete(key),
                };
                tables.edit_locks(batch, edit);
                continue;
            }
        };
        let Some(value) = value else {
            batch.delete(keyspace, encode_versioned_key(&key, ts));
            continue;
        };
        bytes += (key.len() + value.len()) as u64;
        write_records += u64::from(table == TxnTable::Write);
        batch.put(keyspace, encode_versioned_key(&key, ts), value);
    }
    Ok((bytes, write_records))
}

/// Applies changes without a state machine.
#[cfg(test)]
pub(crate) fn write_changes(tables: &Tables, changes: Vec<Change>) {
    let mut batch = TableBatch::default();
    stage(tables, &mut batch, changes.into_iter().map(encode_change)).unwrap();
    tables.write_batch(batch).unwrap();
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::LockKind;
    use kv_engine::{Engine, MemoryDisk};

    use super::*;
    use crate::rows::Rows;

    #[test]
    fn keys_with_locks_or_records_come_once_in_order() {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        let lock = Lock {
            kind: LockKind::Put.into(),
            ..Lock::default()
        };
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
        write_changes(&tables, changes);
        let snapshot = tables.snapshot().unwrap();
        let mvcc = Mvcc::new(&tables, &snapshot);
        let collect_keys = |start: &str, end: &str, reverse| {
            let mut keys = Rows::new(mvcc, start.as_bytes(), end.as_bytes(), reverse).unwrap();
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
