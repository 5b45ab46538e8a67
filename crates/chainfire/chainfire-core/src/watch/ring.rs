//! A ring buffer of recent changes, shared by all watchers.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use super::Page;
use crate::{Event, KeyRange};

/// The events of one revision. Cloning does not copy the events.
#[derive(Debug, Clone)]
pub struct Change {
    pub revision: i64,
    pub events: Arc<[Event]>,
}

/// The lowest and the highest key of a change.
#[derive(Debug, Clone)]
pub struct KeySpan {
    lowest: Bytes,
    highest: Bytes,
}

impl KeySpan {
    fn of(events: &[Event]) -> Option<KeySpan> {
        let keys = || events.iter().map(|event| &event.kv.key);
        // Copy the keys, which may be slices of a whole request.
        Some(KeySpan {
            lowest: Bytes::copy_from_slice(keys().min()?),
            highest: Bytes::copy_from_slice(keys().max()?),
        })
    }

    /// Whether the change may have an event on `keys`.
    pub(super) fn overlaps(&self, keys: &KeyRange) -> bool {
        keys.contains(&self.lowest) || (&self.lowest..=&self.highest).contains(&keys.start())
    }
}

#[derive(Debug)]
struct Slot {
    change: Change,
    /// Set if the change is larger than the whole ring. `change` then has no events.
    omitted: Option<Box<KeySpan>>,
    bytes: usize,
}

/// The most recent changes, limited by their total size in bytes.
#[derive(Debug)]
pub struct EventRing {
    slots: VecDeque<Slot>,
    bytes: usize,
    max_bytes: usize,
    /// Every change from this revision on has a slot.
    start: i64,
}

impl EventRing {
    /// Creates an empty ring for a store at `revision`.
    pub fn new(revision: i64, max_bytes: usize) -> EventRing {
        EventRing {
            slots: VecDeque::new(),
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
    /// limit. Of a change that is larger than the whole ring, only the span of its keys is kept.
    pub fn push(&mut self, revision: i64, mut events: Vec<Event>) {
        let newest = self
            .slots
            .back()
            .map_or(self.start - 1, |slot| slot.change.revision);
        assert!(revision > newest, "revisions come in order");
        let mut bytes = events.iter().map(Event::size_bytes).sum();
        let mut omitted = None;
        if bytes > self.max_bytes
            && let Some(span) = KeySpan::of(&events)
        {
            bytes = size_of::<Slot>() + span.lowest.len() + span.highest.len();
            omitted = Some(Box::new(span));
            events.clear();
        }
        self.bytes += bytes;
        let change = Change {
            revision,
            events: events.into(),
        };
        self.slots.push_back(Slot {
            change,
            omitted,
            bytes,
        });
        while self.bytes > self.max_bytes
            && let Some(oldest) = self.slots.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.start = oldest.change.revision + 1;
        }
    }

    /// Returns up to `limit` changes from revision `from` through `until`. The caller must have pushed
    /// `until` already.
    ///
    /// Returns `None` if `from` is older or larger than the ring; the caller must then read from storage.
    pub fn page(&self, from: i64, until: i64, limit: usize) -> Option<Page> {
        if from < self.start {
            return None;
        }
        let mut changes = Vec::new();
        for slot in self.slots_from(from) {
            let revision = slot.change.revision;
            if revision > until {
                break;
            }
            if slot.omitted.is_some() || changes.len() == limit {
                return (revision > from).then(|| Page::new(changes, revision - 1));
            }
            changes.push(slot.change.clone());
        }
        Some(Page::new(changes, until))
    }

    /// Returns the span of a revision's keys, if the ring has that in place of the events.
    pub fn omitted_span(&self, revision: i64) -> Option<KeySpan> {
        let slot = self.slots_from(revision).next()?;
        let span = slot.omitted.as_deref()?;
        (slot.change.revision == revision).then(|| span.clone())
    }

    fn slots_from(&self, revision: i64) -> impl Iterator<Item = &Slot> {
        let first = self.slots.partition_point(|slot| slot.change.revision < revision);
        self.slots.range(first..)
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
    fn an_oversized_change_leaves_its_span_and_evicts_nothing() {
        let mut ring = EventRing::new(1, event().size_bytes() * 4);
        ring.push(2, vec![event()]);
        ring.push(3, vec![event(); 5]);
        ring.push(4, vec![event()]);
        assert_eq!(summarize(ring.page(2, 4, NO_LIMIT)), Some((vec![2], 2)));
        assert!(ring.page(3, 4, NO_LIMIT).is_none());
        assert_eq!(summarize(ring.page(4, 4, NO_LIMIT)), Some((vec![4], 4)));

        assert!(ring.omitted_span(2).is_none());
        let span = ring.omitted_span(3).unwrap();
        for (start, end, overlaps) in [
            ("k", "", true),
            ("a", "l", true),
            ("a", "k", false),
            ("l", "z", false),
        ] {
            assert_eq!(
                span.overlaps(&KeyRange::new(start.into(), end.into())),
                overlaps,
                "{start}..{end}"
            );
        }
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
