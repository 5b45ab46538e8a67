//! One layer of the write buffer: the changes between two checkpoints.
//!
//! The maps are persistent. A clone is cheap, and a change copies only the nodes that a clone shares.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;

use crate::batch::{Batch, Op};
use crate::keyspace::{Keyspace, KeyspaceMap};
use crate::small_bytes::SmallBytes;
use crate::span::{Direction, Span};

/// Memory that an entry takes in addition to its key and value: its share of a node, and an allocation.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// A key with its value, or with `None` if the key is deleted.
pub(crate) type Entry = (Bytes, Option<Bytes>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Layer {
    pub(crate) keyspaces: KeyspaceMap<Changes>,
}

/// The changes to one keyspace.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    /// An entry is newer than any tombstone that covers it.
    entries: OrdMap<SmallBytes, Option<SmallBytes>>,
    /// The start and end of each deleted range. They hide the keys of older layers and of the backend, and
    /// they neither overlap nor touch.
    tombstones: OrdMap<Bytes, Option<Bytes>>,
    memory_bytes: u64,
}

impl Layer {
    pub(crate) fn apply(&mut self, batch: Batch) {
        for (keyspace, newer) in batch.presorted.keyspaces.iter() {
            self.keyspaces.get_or_default(keyspace).overlay(newer);
        }
        self.apply_ops(batch.ops);
    }

    pub(crate) fn apply_ops(&mut self, ops: Vec<(Keyspace, Op)>) {
        for (keyspace, op) in ops {
            let changes = self.keyspaces.get_or_default(&keyspace);
            match op {
                Op::Set(key, value) => changes.set(key, value),
                Op::DeleteRange(span) => changes.delete_range(span),
            }
        }
    }

    /// Returns `None` if the layer leaves the key unchanged, and `Some(None)` if it deletes the key.
    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Option<Option<Bytes>> {
        let changes = self.keyspaces.get(keyspace)?;
        match changes.entries.get(key) {
            Some(value) => Some(value.as_ref().map(SmallBytes::to_bytes)),
            None => changes.tombstone_over(key).map(|_| None),
        }
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.keyspaces.values().map(|changes| changes.memory_bytes).sum()
    }
}

impl Changes {
    fn set(&mut self, key: SmallBytes, value: Option<SmallBytes>) {
        let key_bytes = key.len();
        self.memory_bytes += entry_bytes(key_bytes, value.as_deref());
        if let Some(old) = self.entries.insert(key, value) {
            self.memory_bytes -= entry_bytes(key_bytes, old.as_deref());
        }
    }

    /// Applies `newer` on top of these changes. The cost depends only on the smaller of the two.
    fn overlay(&mut self, newer: &Changes) {
        let mut newer_entry_bytes = newer.memory_bytes;
        for span in newer.tombstones() {
            newer_entry_bytes -= entry_bytes(span.start.len(), span.end.as_deref());
            self.delete_range(span);
        }
        if newer.entries.len() <= self.entries.len() {
            for (key, value) in &newer.entries {
                self.set(key.clone(), value.clone());
            }
            return;
        }

        let older = std::mem::replace(&mut self.entries, newer.entries.clone());
        self.memory_bytes += newer_entry_bytes;
        for (key, value) in &older {
            if self.has_entry(key) {
                self.memory_bytes -= entry_bytes(key.len(), value.as_deref());
            } else {
                self.entries.insert(key.clone(), value.clone());
            }
        }
    }

    fn delete_range(&mut self, mut span: Span) {
        if span.is_empty() {
            return;
        }
        let covered: Vec<Entry> = self.entries_in(&span, Direction::Ascending).collect();
        for (key, value) in covered {
            self.entries.remove(&key[..]);
            self.memory_bytes -= entry_bytes(key.len(), value.as_deref());
        }

        // Absorb the tombstones that overlap or touch the new one, from the last to the first.
        while let Some(old) = self.last_tombstone_touching(&span) {
            self.tombstones.remove(&old.start);
            self.memory_bytes -= entry_bytes(old.start.len(), old.end.as_deref());
            span.start = span.start.min(old.start);
            span.end = span.end.zip(old.end).map(|(a, b)| a.max(b));
        }
        self.memory_bytes += entry_bytes(span.start.len(), span.end.as_deref());
        self.tombstones.insert(span.start, span.end);
    }

    fn last_tombstone_touching(&self, span: &Span) -> Option<Span> {
        let (start, end) = match &span.end {
            Some(span_end) => self.tombstones.get_prev(span_end)?,
            None => self.tombstones.iter().next_back()?,
        };
        let touches = end.as_ref().is_none_or(|end| *end >= span.start);
        touches.then(|| tombstone(start, end))
    }

    /// Returns the deleted range that contains `key`.
    pub(crate) fn tombstone_over(&self, key: &[u8]) -> Option<Span> {
        if self.tombstones.is_empty() {
            return None;
        }
        let (start, end) = self.tombstones.get_prev(key)?;
        let covers = end.as_deref().is_none_or(|end| key < end);
        covers.then(|| tombstone(start, end))
    }

    pub(crate) fn tombstones(&self) -> impl Iterator<Item = Span> {
        self.tombstones.iter().map(|(start, end)| tombstone(start, end))
    }

    pub(crate) fn has_entry(&self, key: &[u8]) -> bool {
        self.entries.contains_key(key)
    }

    /// Iterates over the values that were put, in key order.
    pub(crate) fn puts(&self) -> impl Iterator<Item = (&SmallBytes, &SmallBytes)> {
        let entries = self.entries.iter();
        entries.filter_map(|(key, value)| Some((key, value.as_ref()?)))
    }

    /// Iterates over the keys that were deleted one by one.
    pub(crate) fn deleted_keys(&self) -> impl Iterator<Item = Bytes> {
        let deletions = self.entries.iter().filter(|(_, value)| value.is_none());
        deletions.map(|(key, _)| key.to_bytes())
    }

    pub(crate) fn entries_in(&self, span: &Span, direction: Direction) -> impl Iterator<Item = Entry> {
        // Only the near end is searched for. Most reads stop long before the far end.
        let (start, end) = match (direction, span.end.as_deref()) {
            (Direction::Ascending, _) => (Bound::Included(&span.start[..]), Bound::Unbounded),
            (Direction::Descending, Some(end)) => (Bound::Unbounded, Bound::Excluded(end)),
            (Direction::Descending, None) => (Bound::Unbounded, Bound::Unbounded),
        };
        let mut entries = self.entries.range::<_, [u8]>((start, end));
        std::iter::from_fn(move || {
            let (key, value) = match direction {
                Direction::Ascending => entries.next().filter(|(key, _)| span.ends_after(key))?,
                Direction::Descending => entries.next_back().filter(|(key, _)| key[..] >= span.start[..])?,
            };
            Some((key.to_bytes(), value.as_ref().map(SmallBytes::to_bytes)))
        })
    }
}

fn tombstone(start: &Bytes, end: &Option<Bytes>) -> Span {
    Span {
        start: start.clone(),
        end: end.clone(),
    }
}

fn entry_bytes(key_bytes: usize, value: Option<&[u8]>) -> u64 {
    ENTRY_OVERHEAD_BYTES + (key_bytes + value.map_or(0, <[u8]>::len)) as u64
}
