//! Reads changes for watchers from the ring, or from storage if the ring no longer has them. The store's lock
//! is held only to read the compacted revision.
//!
//! The *ring* is the in-memory buffer of recent changes.

use std::sync::Arc;

use chainfire_core::{
    Event, EventRevision, KeyValue,
    watch::{Change, ChangeSource, Page},
};

use crate::state::{
    error::StorageError,
    machine::{SharedState, previous_kv},
};

/// Maximum number of revisions read from the ring at a time.
const RING_PAGE_REVISIONS: usize = 256;
/// Maximum number of events read from storage at a time.
const STORAGE_PAGE_EVENTS: usize = 128;
/// Base page size under a light write load. It is small so that a write rarely waits for a CPU.
const THROTTLED_PAGE_EVENTS: usize = 16;
/// A throttled page grows by this many events per newly written revision, so that it outpaces the writers.
const EVENTS_PER_NEW_REVISION: usize = 4;
/// Approximate limit on the bytes of a page from storage. A single revision may exceed it.
const STORAGE_PAGE_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct Reader {
    shared: Arc<SharedState>,
    /// Number of events in the next page from storage.
    page_events: usize,
    /// The store's revision when the page size was last chosen.
    last_sized_revision: i64,
}

impl Reader {
    pub(super) fn new(shared: Arc<SharedState>) -> Reader {
        Reader {
            shared,
            page_events: STORAGE_PAGE_EVENTS,
            last_sized_revision: 0,
        }
    }

    /// Sizes the next page from the number of revisions written since the previous one. The page is small
    /// enough to leave CPU time for writers, and large enough to catch up with them.
    pub(super) fn adjust_page_size(&mut self) {
        let revision = self.shared.revision();
        let new_revisions = revision - self.last_sized_revision;
        self.last_sized_revision = revision;
        self.page_events = match usize::try_from(new_revisions) {
            Ok(new_revisions @ 1..STORAGE_PAGE_EVENTS) => {
                STORAGE_PAGE_EVENTS.min(THROTTLED_PAGE_EVENTS + EVENTS_PER_NEW_REVISION * new_revisions)
            }
            // Either nobody writes, or so much is written that only full pages can keep up.
            _ => STORAGE_PAGE_EVENTS,
        };
    }

    /// Reads a page of complete revisions starting at `from`. The limits grow until at least one revision
    /// fits.
    fn page(&self, from: i64, until: i64) -> Result<Page, StorageError> {
        let first = EventRevision { main: from, sub: 0 };
        let mut max_events = self.page_events;
        let mut max_bytes = STORAGE_PAGE_BYTES;
        loop {
            let (mut scanned, has_more) = self
                .shared
                .tables
                .scan_bounded(first, until, max_events, max_bytes)?;
            if !has_more {
                return Ok(Page {
                    changes: group_by_revision(scanned),
                    through: until,
                });
            }
            // Drop the last revision, because it may continue beyond the page.
            let last = scanned.last().map(|(position, _)| position.main);
            scanned.retain(|(position, _)| Some(position.main) != last);
            let changes = group_by_revision(scanned);
            if let Some(through) = changes.last().map(|change| change.revision) {
                return Ok(Page { changes, through });
            }
            // The first revision alone exceeds the limits.
            max_events *= 4;
            max_bytes *= 4;
        }
    }
}

impl ChangeSource for Reader {
    type Error = StorageError;

    fn compacted(&self) -> i64 {
        self.shared.store().compacted()
    }

    fn recent(&self, from: i64, until: i64) -> Option<Page> {
        self.shared.ring().page(from, until, RING_PAGE_REVISIONS)
    }

    /// Returns `None` if revision `from` was compacted before or during the read.
    fn stored(&self, from: i64, until: i64) -> Result<Option<Page>, StorageError> {
        let page = self.page(from, until)?;
        // Check after reading, because a concurrent compaction may have removed events from the page.
        let is_compacted = from < self.compacted();
        if is_compacted {
            return Ok(None);
        }
        Ok(Some(page))
    }

    fn prev_kv(&self, event: &Event) -> Result<Option<KeyValue>, StorageError> {
        previous_kv(&self.shared, event)
    }
}

fn group_by_revision(page: Vec<(EventRevision, Event)>) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut page = page.into_iter().peekable();
    while let Some((position, event)) = page.next() {
        let mut events = vec![event];
        while let Some((_, event)) = page.next_if(|(next, _)| next.main == position.main) {
            events.push(event);
        }
        changes.push(Change {
            revision: position.main,
            events: events.into(),
        });
    }
    changes
}
