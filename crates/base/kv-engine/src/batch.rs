//! Atomic write batches.

use std::ops::Bound;

use bytes::Bytes;

use crate::error::EngineError;
use crate::keyspace::{Keyspace, MAX_KEY_BYTES};
use crate::layer::Layer;
use crate::small_bytes::SmallBytes;
use crate::span::Span;

/// A batch with more changes than this takes too long to apply while readers wait.
const MAX_SHORT_BATCH_CHANGES: usize = 1000;

/// Changes to any number of keyspaces that are applied atomically. A later change to a key overrides an
/// earlier one.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The changes before the last [`Batch::presort`].
    pub(crate) presorted: Layer,
    presorted_len: usize,
    pub(crate) ops: Vec<(Keyspace, Op)>,
}

#[derive(Clone, Debug)]
pub(crate) enum Op {
    /// Sets a key to a value, or deletes the key if the value is `None`.
    Set(SmallBytes, Option<SmallBytes>),
    DeleteRange(Span),
}

impl Op {
    fn validate(&self) -> Result<(), EngineError> {
        match self {
            Op::Set(key, _) if key.is_empty() || key.len() > MAX_KEY_BYTES => {
                Err(EngineError::Key(key.len()))
            }
            Op::Set(..) | Op::DeleteRange(_) => Ok(()),
        }
    }
}

impl Batch {
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]> + Into<Bytes>) {
        let op = Op::Set(SmallBytes::copy(key.as_ref()), Some(SmallBytes::take(value)));
        self.ops.push((keyspace.clone(), op));
    }

    /// Removes `key` if it exists.
    pub fn delete(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) {
        let op = Op::Set(SmallBytes::copy(key.as_ref()), None);
        self.ops.push((keyspace.clone(), op));
    }

    /// Removes all keys in `bounds`, including those put earlier in this batch. The cost of the write does
    /// not depend on the number of stored keys, which the next checkpoint deletes.
    pub fn delete_range(&mut self, keyspace: &Keyspace, bounds: (Bound<&[u8]>, Bound<&[u8]>)) {
        self.ops
            .push((keyspace.clone(), Op::DeleteRange(Span::new(bounds))));
    }

    /// Does most of the work of writing the changes so far. Other writers then wait for this batch only as
    /// long as it takes to copy the write buffer, however large the batch is.
    pub fn presort(&mut self) {
        if self.ops.iter().any(|(_, op)| op.validate().is_err()) {
            // The write reports the error.
            return;
        }
        self.presorted_len += self.ops.len();
        self.presorted.apply_ops(std::mem::take(&mut self.ops));
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.presorted_len + self.ops.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the batch is quick to apply. A range deletion is not, because it may drop many buffered keys.
    pub(crate) fn is_short(&self) -> bool {
        self.presorted_len == 0
            && self.len() <= MAX_SHORT_BATCH_CHANGES
            && self.ops.iter().all(|(_, op)| matches!(op, Op::Set(..)))
    }

    /// Checks the length of every key, and that every keyspace is open.
    pub(crate) fn validate(&self, is_open: impl Fn(&Keyspace) -> bool) -> Result<(), EngineError> {
        for (keyspace, _) in self.presorted.keyspaces.iter() {
            if !is_open(keyspace) {
                return Err(keyspace.not_open());
            }
        }
        for (keyspace, op) in &self.ops {
            op.validate()?;
            if !is_open(keyspace) {
                return Err(keyspace.not_open());
            }
        }
        Ok(())
    }
}
