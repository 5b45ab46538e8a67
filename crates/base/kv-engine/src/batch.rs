//! Atomic write batches.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::bounds::{OwnedBounds, contains, is_empty, to_owned};
use crate::{EngineError, Keyspace, MAX_KEY_BYTES};

/// Changes to any number of keyspaces that are applied atomically. A later change to a key overrides an
/// earlier one.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    pub(crate) ops: Vec<Op>,
}

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Put(Keyspace, Bytes, Bytes),
    Delete(Keyspace, Bytes),
    DeleteRange(Keyspace, OwnedBounds),
}

/// The final value of every key that a batch touches. `None` means that the key is deleted.
pub(crate) type ResolvedBatch = BTreeMap<Keyspace, BTreeMap<Bytes, Option<Bytes>>>;

impl Batch {
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, keyspace: &Keyspace, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push(Op::Put(keyspace.clone(), key.into(), value.into()));
    }

    /// Removes `key` if it exists.
    pub fn delete(&mut self, keyspace: &Keyspace, key: impl Into<Bytes>) {
        self.ops.push(Op::Delete(keyspace.clone(), key.into()));
    }

    /// Removes all keys in `bounds`, including those put earlier in this batch. Applying it requires a scan
    /// of the range.
    pub fn delete_range(&mut self, keyspace: &Keyspace, bounds: (Bound<&[u8]>, Bound<&[u8]>)) {
        self.ops.push(Op::DeleteRange(keyspace.clone(), to_owned(bounds)));
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub(crate) fn validate_keys(&self) -> Result<(), EngineError> {
        for op in &self.ops {
            if let Op::Put(_, key, _) | Op::Delete(_, key) = op
                && (key.is_empty() || key.len() > MAX_KEY_BYTES)
            {
                return Err(EngineError::Key(key.len()));
            }
        }
        Ok(())
    }

    /// Reduces the batch to one final value per key. `existing_keys` must return the stored keys in a range,
    /// so that range deletes can be expanded.
    pub(crate) fn resolve(
        self,
        mut existing_keys: impl FnMut(&Keyspace, (Bound<&[u8]>, Bound<&[u8]>)) -> Result<Vec<Bytes>, EngineError>,
    ) -> Result<ResolvedBatch, EngineError> {
        let mut resolved = ResolvedBatch::new();
        for op in self.ops {
            match op {
                Op::Put(keyspace, key, value) => {
                    resolved.entry(keyspace).or_default().insert(key, Some(value));
                }
                Op::Delete(keyspace, key) => {
                    resolved.entry(keyspace).or_default().insert(key, None);
                }
                Op::DeleteRange(keyspace, (start, end)) => {
                    let bounds = (borrow_bound(&start), borrow_bound(&end));
                    if is_empty(bounds) {
                        continue;
                    }
                    let stored_keys = existing_keys(&keyspace, bounds)?;
                    let changes = resolved.entry(keyspace).or_default();
                    // Delete the keys that were put earlier in this batch, then those that are stored.
                    for (key, value) in changes.iter_mut() {
                        if contains(bounds, key) {
                            *value = None;
                        }
                    }
                    changes.extend(stored_keys.into_iter().map(|key| (key, None)));
                }
            }
        }
        Ok(resolved)
    }
}

fn borrow_bound(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|b| b.as_ref())
}
