//! The traits through which the store reads and writes its event history, and an in-memory implementation.
//!
//! A compaction only makes old revisions unreadable. Their events are deleted (*reclaimed*) later.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;

use crate::{Event, EventRevision, KeyRange, Version, reclaim::obsolete_events};

/// Reads the [`Event`] stored at each [`EventRevision`] that has not been reclaimed.
pub trait RevisionReader {
    /// A storage failure. It is fatal: the member stops.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Returns the event at `at`, if it is still stored.
    fn get(&self, at: EventRevision) -> Result<Option<Event>, Self::Error>;

    /// Returns only the value of the event at `at`.
    fn value(&self, at: EventRevision) -> Result<Option<Bytes>, Self::Error> {
        Ok(self.get(at)?.map(|event| event.kv.value))
    }

    /// Returns up to `limit` events in order, starting at `from`.
    fn scan(&self, from: EventRevision, limit: usize) -> Result<Vec<(EventRevision, Event)>, Self::Error>;

    /// Calls `visit` with each key of the range that existed at the end of `revision`, and its version at
    /// that time. Keys are visited in order until `visit` breaks.
    ///
    /// Returns `false` if `revision` has been compacted. Some keys may already have been visited in that
    /// case.
    fn versions_at(
        &self,
        keys: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<bool, Self::Error>;
}

/// Writable event storage.
///
/// Writes must be visible to its own reads immediately. They must become durable atomically with the
/// command's other changes; the server commits them in one batch.
pub trait RevisionStore: RevisionReader {
    /// Stores an event. Its position is after those of all stored events.
    fn put(&mut self, at: EventRevision, event: &Event) -> Result<(), Self::Error>;

    /// Drops an event, to implement a planted bug (see [`crate::faulty`]).
    #[cfg(feature = "planted-bugs")]
    fn drop_event(&mut self, _at: EventRevision) -> Result<(), Self::Error> {
        Ok(())
    }
}

/// A [`RevisionStore`] that keeps all events in memory.
#[derive(Debug, Default, Clone)]
pub struct MemoryStore(BTreeMap<EventRevision, Event>);

impl MemoryStore {
    /// Returns the number of stored events.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Scans up to `limit` events starting at `from`, and removes the events that compaction to `compacted`
    /// has made obsolete. Returns where to resume, or `None` when the scan is complete.
    pub fn reclaim(&mut self, from: EventRevision, compacted: i64, limit: usize) -> Option<EventRevision> {
        let scanned: Vec<(EventRevision, Event)> = self
            .0
            .range(from..)
            .take_while(|(at, _)| at.main <= compacted)
            .take(limit)
            .map(|(at, event)| (*at, event.clone()))
            .collect();
        for (at, event) in &scanned {
            for obsolete in obsolete_events(*at, event, compacted) {
                self.0.remove(&obsolete);
            }
        }
        let (last, _) = scanned.last()?;
        Some(last.next())
    }
}

impl RevisionReader for MemoryStore {
    type Error = std::convert::Infallible;

    fn get(&self, at: EventRevision) -> Result<Option<Event>, Self::Error> {
        Ok(self.0.get(&at).cloned())
    }

    fn scan(&self, from: EventRevision, limit: usize) -> Result<Vec<(EventRevision, Event)>, Self::Error> {
        Ok(self
            .0
            .range(from..)
            .take(limit)
            .map(|(at, event)| (*at, event.clone()))
            .collect())
    }

    fn versions_at(
        &self,
        keys: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<bool, Self::Error> {
        // Replay the history up to `revision`. A later event of a key replaces the earlier one.
        let mut versions = BTreeMap::new();
        for (at, event) in self.0.iter().take_while(|(at, _)| at.main <= revision) {
            if keys.contains(&event.kv.key) {
                versions.insert(&event.kv.key, Version::from_event(*at, event));
            }
        }
        for (key, version) in versions {
            if version.is_deletion() {
                continue;
            }
            if visit(key, version).is_break() {
                break;
            }
        }
        Ok(true)
    }
}

impl RevisionStore for MemoryStore {
    fn put(&mut self, at: EventRevision, event: &Event) -> Result<(), Self::Error> {
        self.0.insert(at, event.clone());
        Ok(())
    }
}
