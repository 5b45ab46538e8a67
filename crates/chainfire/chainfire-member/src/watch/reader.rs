//! Reads changes for watchers from the ring, or from storage if the ring no longer has them. The store's lock
//! is held only to read the compacted revision.
//!
//! The *ring* is the in-memory buffer of recent changes.

use std::sync::Arc;

use chainfire_core::{
    Event, EventRevision, KeyValue,
    watch::{ChangeSource, History, HistoryLimits, Page, PageQuery, Segment},
};

use crate::state::{
    error::StorageError,
    machine::{SharedState, previous_kv},
};

/// Maximum number of events read from storage at a time. A single revision may exceed it.
const STORAGE_PAGE_EVENTS: usize = 512;
/// Base page size under a light write load. It is small so that a write rarely waits for a CPU.
const THROTTLED_PAGE_EVENTS: usize = 16;
/// A throttled page grows by this many events per newly written revision, so that it outpaces the writers.
const EVENTS_PER_NEW_REVISION: usize = 4;

#[derive(Debug, Clone, Copy)]
pub(crate) struct ReaderLimits {
    /// Maximum number of revisions read from the ring at a time.
    pub(crate) ring_page_revisions: usize,
    /// A revision with more events is left to [`ChangeSource::stored`], even if the ring has it. Its response
    /// may need a read from storage for each event, which would block a thread of the runtime.
    pub(crate) inline_revision_events: usize,
    pub(crate) history: HistoryLimits,
}

impl ReaderLimits {
    pub(super) const DEFAULT: ReaderLimits = ReaderLimits {
        ring_page_revisions: 256,
        inline_revision_events: 1024,
        history: HistoryLimits {
            index_bytes: 32 << 20,
            event_cache_bytes: 8 << 20,
            segment_events: 512,
            segment_read_bytes: 1 << 20,
        },
    };
}

/// Clones share the caches of stored events.
#[derive(Debug, Clone)]
pub(crate) struct Reader {
    shared: Arc<SharedState>,
    history: Arc<History>,
    limits: ReaderLimits,
    /// Number of events in the next page from storage.
    page_events: usize,
    /// The store's revision when the page size was last chosen.
    last_sized_revision: i64,
}

impl Reader {
    pub(crate) fn new(shared: Arc<SharedState>, limits: ReaderLimits) -> Reader {
        Reader {
            shared,
            history: Arc::new(History::new(limits.history)),
            limits,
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

    pub(super) fn ring_page(&self, from: i64, until: i64) -> Option<Page> {
        self.shared
            .ring()
            .page(from, until, self.limits.ring_page_revisions)
    }

    /// Returns the keys of the stored events around `position`, or `None` if its revision has been compacted.
    /// This may block.
    pub(super) fn segment(
        &self,
        position: EventRevision,
        until: i64,
    ) -> Result<Option<Arc<Segment>>, StorageError> {
        self.read_unless_compacted(position.main, || {
            self.history.segment(&self.shared.tables, position, until)
        })
    }

    /// Frees the caches if nothing was read from storage since the previous call. This may block.
    pub(super) fn release_unused_caches(&self) {
        self.history.release_if_unused();
    }

    /// Returns `None` if `revision` is compacted before or during the read.
    fn read_unless_compacted<T>(
        &self,
        revision: i64,
        read: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        if revision < self.compacted() {
            return Ok(None);
        }
        let result = read()?;
        // Check again, because a concurrent compaction may have removed events from the result.
        Ok((revision >= self.compacted()).then_some(result))
    }
}

impl ChangeSource for Reader {
    type Error = StorageError;

    fn compacted(&self) -> i64 {
        self.shared.store().compacted()
    }

    fn recent(&self, from: i64, until: i64) -> Option<Page> {
        let mut page = self.ring_page(from, until)?;
        let max_events = self.limits.inline_revision_events;
        if let Some(large) = page
            .changes
            .iter()
            .find(|change| change.events.len() > max_events)
        {
            page.through = large.revision - 1;
            page.changes.retain(|change| change.revision <= page.through);
        }
        (page.through >= from).then_some(page)
    }

    fn stored(&self, query: &PageQuery<'_>) -> Result<Option<Page>, StorageError> {
        if let Some(page) = self.ring_page(query.from, query.until) {
            return Ok(Some(page));
        }
        self.read_unless_compacted(query.from, || {
            self.history.page(&self.shared.tables, query, self.page_events)
        })
    }

    fn prev_kv(&self, event: &Event) -> Result<Option<KeyValue>, StorageError> {
        previous_kv(&self.shared, event)
    }
}
