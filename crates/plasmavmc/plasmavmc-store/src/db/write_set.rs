//! The parts from which transactions are assembled. A guard is a condition that must hold at the commit.

use chainfire_client::{Compare, Op};

use super::codec::{Record, encode};
use super::error::StoreError;

/// Guards and writes to include in a transaction.
#[derive(Clone, Debug, Default)]
pub struct WriteSet {
    pub guards: Vec<Compare>,
    pub writes: Vec<Op>,
}

impl WriteSet {
    /// Returns a set that only adds conditions to a transaction.
    pub const fn from_guards(guards: Vec<Compare>) -> Self {
        Self {
            guards,
            writes: Vec::new(),
        }
    }

    /// Appends the guards and writes of `other`.
    pub fn and(mut self, other: Self) -> Self {
        self.guards.extend(other.guards);
        self.writes.extend(other.writes);
        self
    }
}

/// Returns a guard that `key` is still at `revision`. Revision 0 requires that the key does not exist.
pub fn unchanged(key: &str, revision: i64) -> Compare {
    Compare::mod_revision(key).equal(revision)
}

/// Returns the write that deletes a record, guarded by `revision`.
pub fn delete_record_writes(key: &str, revision: i64) -> WriteSet {
    WriteSet {
        guards: vec![unchanged(key, revision)],
        writes: vec![Op::delete(key)],
    }
}

/// Returns the write that creates a record, guarded by its absence.
pub fn create_record_writes<T: Record>(key: &str, record: &T) -> Result<WriteSet, StoreError> {
    Ok(WriteSet {
        guards: vec![Compare::absent(key)],
        writes: vec![encode(key, record)?],
    })
}
