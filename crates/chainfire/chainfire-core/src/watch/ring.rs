//! A ring buffer of recent changes, shared by all watchers.

use std::{collections::VecDeque, sync::Arc};

use super::Page;
use crate::Event;

/// The events of one revision. Cloning does not copy the events.
#[derive(Debug, Clone)]
pub struct Change {
    pub revision: i64,
    pub events: Arc<[Event]>,
}

/// The most recent changes, limited by their total size in bytes.
#[derive(Debug)]
pub struct EventRing {
    changes: VecDeque<Change>,
    bytes: usize,
    max_bytes: usize,
    /// Every change from this revision on is in the ring.
    start: i64,
}

impl EventRing {
    /// Creates an empty ring for a store at `revision`.
    pub fn new(revision: i64, max_bytes: usize) -> EventRing {
        EventRing {
            changes: VecDeque::new(),
            bytes: 0,
            max_bytes,
            start: revision + 1,
        }
    }

    /// Discards all changes, and restarts the ring for a store at `revision`.
    pub fn clear(&mut self, revision: i64) {
        *self = EventRing::new(revision, self.max_bytes);
    }

    /// Appends the events of a new revision, and evicts the oldest changes if the ring exceeds its size
    /// limit.
    pub fn push(&mut self, revision: i64, events: Vec<Event>) {
        let newest = self
            .changes
            .back()
            .map_or(self.start - 1, |change| change.revision);
        assert!(revision > newest, "revisions come in order");
        self.bytes += events.iter().map(Event::size_bytes).sum::<usize>();
        self.changes.push_back(Change {
            revision,
            events: events.into(),
        });
        while self.bytes > self.max_bytes
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= oldest.events.iter().map(Event::size_bytes).sum::<usize>();
            self.start = oldest.revision + 1;
        }
    }

    /// Returns up to `limit` changes from revision `from` through `until`. The caller must have pushed
    /// `until` already.
    ///
    /// Returns `None` if `from` is older than the ring; the caller must then read from storage.
    pub fn page(&self, from: i64, until: i64, limit: usize) -> Option<Page> {
        if from < self.start {
            return None;
        }
        let first = self.changes.partition_point(|change| change.revision < from);
        let candidates = self.changes.range(first..).take(limit);
        let changes: Vec<Change> = candidates
            .take_while(|change| change.revision <= until)
            .cloned()
            .collect();
        let through = match changes.last() {
            // A full page may have been cut short of `until`.
            Some(last) if changes.len() == limit => last.revision,
            _ => until,
        };
        Some(Page { changes, through })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{EventKind, KeyValue};

    /// A page limit that no page in these tests reaches.
    const NO_LIMIT: usize = 9;

    fn event() -> Event {
        Event {
            kind: EventKind::Put,
            kv: KeyValue {
                key: Bytes::from_static(b"k"),
                ..KeyValue::default()
            },
            prev: None,
        }
    }

    /// Returns the revisions in a page, and the revision through which the page is complete.
    fn summarize(page: Option<Page>) -> Option<(Vec<i64>, i64)> {
        page.map(|page| {
            let revisions = page.changes.iter().map(|change| change.revision);
            (revisions.collect(), page.through)
        })
    }

    #[test]
    fn page_is_none_for_evicted_revisions() {
        // The store is at revision 1, so the ring starts at revision 2.
        let mut ring = EventRing::new(1, event().size_bytes() * 3);
        assert!(ring.page(1, 1, NO_LIMIT).is_none());
        assert_eq!(summarize(ring.page(2, 1, NO_LIMIT)), Some((vec![], 1)));
        for revision in 2..=6 {
            ring.push(revision, vec![event()]);
        }
        // The ring has room for three changes, so revisions 4 to 6 remain.
        assert!(ring.page(3, 6, NO_LIMIT).is_none());
        assert_eq!(summarize(ring.page(4, 6, 2)), Some((vec![4, 5], 5)));
        assert_eq!(summarize(ring.page(4, 5, NO_LIMIT)), Some((vec![4, 5], 5)));
        assert_eq!(summarize(ring.page(6, 6, NO_LIMIT)), Some((vec![6], 6)));
        assert_eq!(summarize(ring.page(7, 6, NO_LIMIT)), Some((vec![], 6)));
    }

    #[test]
    fn one_change_larger_than_the_ring_is_served_from_storage() {
        let max_bytes = 1;
        let mut ring = EventRing::new(1, max_bytes);
        ring.push(2, vec![event()]);
        assert!(ring.page(2, 2, NO_LIMIT).is_none());
        assert_eq!(summarize(ring.page(3, 2, NO_LIMIT)), Some((vec![], 2)));
    }
}
