//! Key-value pairs, events, and the position of an event in history.

use bytes::Bytes;

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyValue {
    pub key: Bytes,
    /// Revision at which the key was created.
    pub create_revision: i64,
    /// Revision of the last put.
    pub mod_revision: i64,
    /// Number of puts since the key was created, starting at 1.
    pub version: i64,
    pub value: Bytes,
    /// ID of the attached lease, or 0 for none.
    pub lease: i64,
}

/// The position of an event in history, like etcd's main and sub revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventRevision {
    /// The store revision.
    pub main: i64,
    /// Index of the event within the store revision, starting at 0.
    pub sub: u32,
}

impl EventRevision {
    /// Returns the next possible position.
    pub fn next(self) -> EventRevision {
        match self.sub.checked_add(1) {
            Some(sub) => EventRevision { sub, ..self },
            None => EventRevision {
                main: self.main + 1,
                sub: 0,
            },
        }
    }
}

/// Whether an event wrote or deleted its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    Put,
    /// The event's `kv` holds only the key and the revision of the delete.
    Delete,
}

/// A change to one key. Storage holds one event for each [`EventRevision`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// The key-value pair after the change.
    pub kv: KeyValue,
    /// Position of the version that this event replaced, if the key existed.
    pub prev: Option<EventRevision>,
}

impl Event {
    /// Returns the approximate memory use in bytes, for enforcing size limits.
    pub fn size_bytes(&self) -> usize {
        size_of::<Event>() + self.kv.key.len() + self.kv.value.len()
    }
}
