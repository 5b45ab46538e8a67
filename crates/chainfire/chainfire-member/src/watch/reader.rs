//! Reads changes for watchers from the ring, or from storage if the ring no longer has them. The store's lock
//! is held only to read the compacted revision.

use std::sync::Arc;

use chainfire_core::{
    Event, KeyValue, Point,
    watch::{Change, Page, Source},
};

use crate::state::{
    error::StorageError,
    machine::{SharedState, previous},
};

/// Maximum number of revisions read from the ring at a time.
const RING_PAGE: usize = 256;
/// Maximum number of events read from storage at a time.
const STORED_EVENTS: usize = 128;
/// Base page size under a light write load. It is small so that a write rarely waits for a CPU.
const STORED_EVENTS_BESIDE_WRITES: usize = 16;
/// Approximate limit on the bytes of a page from storage. A single revision may exceed it.
const STORED_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct Reader {
    shared: Arc<SharedState>,
    /// Number of events in the next page from storage.
    events: usize,
    /// The store's revision when the page size was last chosen.
    paced_at: i64,
}

impl Reader {
    pub(super) fn new(shared: Arc<SharedState>) -> Reader {
        Reader {
            shared,
            events: STORED_EVENTS,
            paced_at: 0,
        }
    }

    /// Sizes the next page from the number of revisions written since the previous one. The page is small
    /// enough to leave CPU time for writers, and large enough to catch up with them.
    pub(super) fn pace(&mut self) {
        let now = self.shared.revision();
        let written = now - std::mem::replace(&mut self.paced_at, now);
        self.events = match usize::try_from(written) {
            Ok(written @ 1..STORED_EVENTS) => STORED_EVENTS.min(STORED_EVENTS_BESIDE_WRITES + 4 * written),
            _ => STORED_EVENTS,
        };
    }

    /// Reads a page of complete revisions starting at `from`. The limits grow until at least one revision
    /// fits.
    fn page(&self, from: i64, until: i64) -> Result<Page, StorageError> {
        let first = Point { main: from, sub: 0 };
        let mut events = self.events;
        let mut bytes = STORED_BYTES;
        loop {
            let (mut found, more) = self.shared.tables.scan_bounded(first, until, events, bytes)?;
            if !more {
                return Ok(Page {
                    changes: group(found),
                    through: until,
                });
            }
            // Drop the last revision, because it may continue beyond the page.
            let last = found.last().map(|(at, _)| at.main);
            found.retain(|(at, _)| Some(at.main) != last);
            let changes = group(found);
            if let Some(through) = changes.last().map(|change| change.revision) {
                return Ok(Page { changes, through });
            }
            events = events * 4;
            bytes = bytes * 4;
        }
    }
}

impl Source for Reader {
    type Error = StorageError;

    fn compacted(&self) -> i64 {
        self.shared.store().compacted()
    }

    fn recent(&self, from: i64, until: i64) -> Option<Page> {
        self.shared.ring().page(from, until, RING_PAGE)
    }

    fn stored(&self, from: i64, until: i64) -> Result<Option<Page>, StorageError> {
        let page = self.page(from, until)?;
        // Check after reading, because a concurrent compaction may have removed events from the page.
        Ok((from >= self.compacted()).then_some(page))
    }

    fn before(&self, event: &Event) -> Result<Option<KeyValue>, StorageError> {
        previous(&self.shared, event)
    }
}

fn group(page: Vec<(Point, Event)>) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut page = page.into_iter().peekable();
    while let Some((at, event)) = page.next() {
        let mut events = vec![event];
        while let Some((_, event)) = page.next_if(|(next, _)| next.main == at.main) {
            events.push(event);
        }
        changes.push(Change {
            revision: at.main,
            events: events.into(),
        });
    }
    changes
}
