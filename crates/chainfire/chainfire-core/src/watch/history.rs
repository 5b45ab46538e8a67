//! Reads stored events for lagging watchers. All watchers of a member share one [`History`].
//!
//! ```text
//!   one key ──> storage's list of the key's versions ──┐
//!                                                      ├──> positions ──> cached events, else storage ──> Page
//!   a range ──> the shared index of segments ──────────┘
//! ```
//! A watcher first finds the positions of its events, and then reads only those events. Building the index
//! (see [`super::segment`]) is the only pass over the history, and it serves every range and the hub.
//!
//! Both caches have a fixed size, and nothing is kept for a single watcher. This module knows nothing of
//! compaction: after a read, the caller must check that its first revision is still readable.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;

use super::{
    Bookmark, Change, Page, PageQuery,
    segment::{Segment, SegmentCache},
    stream::EVENT_OVERHEAD_BYTES,
};
use crate::{Event, EventKind, EventRevision};

/// A page ends after this many segments, even if it is still empty.
const MAX_PAGE_SEGMENTS: usize = 1024;

/// The stored events. Each visit proceeds in the order of positions, until the visitor breaks.
pub trait EventLog {
    type Error;

    /// Returns the event at `position`, unless it has been reclaimed.
    fn event(&self, position: EventRevision) -> Result<Option<Event>, Self::Error>;

    /// Visits the events from position `from` on.
    fn visit_events(
        &self,
        from: EventRevision,
        visit: &mut dyn FnMut(EventRevision, Event) -> ControlFlow<()>,
    ) -> Result<(), Self::Error>;

    /// Visits the events of one key from position `from` on, without reading their values.
    fn visit_key(
        &self,
        key: &[u8],
        from: EventRevision,
        visit: &mut dyn FnMut(EventSummary) -> ControlFlow<()>,
    ) -> Result<(), Self::Error>;
}

/// What is needed to plan a page without reading the event itself.
#[derive(Debug, Clone, Copy)]
pub struct EventSummary {
    pub(super) position: EventRevision,
    kind: EventKind,
    /// The approximate size of the event in a response.
    bytes: u32,
}

impl EventSummary {
    /// `pair_bytes` is the length of the event's key and value.
    pub fn new(position: EventRevision, kind: EventKind, pair_bytes: usize) -> EventSummary {
        EventSummary {
            position,
            kind,
            bytes: u32::try_from(EVENT_OVERHEAD_BYTES + pair_bytes).unwrap_or(u32::MAX),
        }
    }
}

/// The sizes of a [`History`]'s caches and steps. None may be 0.
#[derive(Debug, Clone, Copy)]
pub struct HistoryLimits {
    /// Memory for the index.
    pub index_bytes: usize,
    /// Memory for recently read events.
    pub event_cache_bytes: usize,
    /// Maximum number of events in a segment.
    pub segment_events: usize,
    /// A segment ends once this many bytes of events have been read for it.
    pub segment_read_bytes: usize,
}

/// The caches through which watchers and the hub read an [`EventLog`].
#[derive(Debug)]
pub struct History {
    limits: HistoryLimits,
    /// Locked while a segment is built, so that two readers do not build the same one.
    segments: Mutex<SegmentCache>,
    events: Mutex<EventCache>,
    /// Whether anything was read since the last call of [`History::release_if_unused`].
    was_used: AtomicBool,
}

impl History {
    pub fn new(limits: HistoryLimits) -> History {
        History {
            limits,
            segments: Mutex::default(),
            events: Mutex::default(),
            was_used: AtomicBool::new(false),
        }
    }

    /// Empties the caches if nothing was read since the previous call.
    pub fn release_if_unused(&self) {
        if !self.was_used.swap(false, Ordering::Relaxed) {
            *lock(&self.segments) = SegmentCache::default();
            *lock(&self.events) = EventCache::default();
        }
    }

    /// Returns the segment that covers `position`. Revisions through `until` must be completely stored, and
    /// `position` must be in one of them.
    pub fn segment<L: EventLog>(
        &self,
        log: &L,
        position: EventRevision,
        until: i64,
    ) -> Result<Arc<Segment>, L::Error> {
        self.was_used.store(true, Ordering::Relaxed);
        let mut segments = lock(&self.segments);
        match segments.get(position) {
            Some(segment) => Ok(segment),
            None => segments.build(log, position, until, &self.limits),
        }
    }

    /// Reads a watcher's next events. No further revision is begun once the page has `max_events`.
    pub fn page<L: EventLog>(
        &self,
        log: &L,
        query: &PageQuery<'_>,
        max_events: usize,
    ) -> Result<Page, L::Error> {
        self.was_used.store(true, Ordering::Relaxed);
        let mut plan = PagePlan::new(query, max_events);
        let start = EventRevision {
            main: query.from,
            sub: query.bookmark.sub,
        };
        let keys = &query.filter.keys;
        if keys.is_single() {
            log.visit_key(keys.start(), start, &mut |summary| plan.add(summary))?;
        } else {
            self.search_index(log, start, &mut plan)?;
        }
        Ok(Page {
            changes: group_by_revision(self.read_events(log, &plan.positions)?),
            through: plan.through,
            start: plan.bookmark(),
            is_cut: plan.is_cut,
        })
    }

    /// Adds the events of a range to `plan`. To keep a step short, it builds only one segment, unless the
    /// first revision needs more.
    fn search_index<L: EventLog>(
        &self,
        log: &L,
        mut position: EventRevision,
        plan: &mut PagePlan<'_>,
    ) -> Result<(), L::Error> {
        let query = plan.query;
        let mut has_built = false;
        let mut searched_segments = 0;
        while position.main <= query.until {
            let cached = lock(&self.segments).get(position);
            let is_step_over = (has_built && cached.is_none()) || searched_segments >= MAX_PAGE_SEGMENTS;
            if is_step_over && position.main > query.from {
                plan.end_before(position.main);
                break;
            }
            has_built |= cached.is_none();
            let segment = match cached {
                Some(segment) => segment,
                None => self.segment(log, position, query.until)?,
            };
            let mut found = segment.find(&query.filter.keys, position).into_iter();
            if found.try_for_each(|summary| plan.add(summary)).is_break() {
                break;
            }
            position = segment.end();
            searched_segments += 1;
        }
        Ok(())
    }

    /// Reads the events at the ascending `positions`, and leaves out those that have been reclaimed.
    fn read_events<L: EventLog>(
        &self,
        log: &L,
        positions: &[EventRevision],
    ) -> Result<Vec<(EventRevision, Event)>, L::Error> {
        let mut events = Vec::with_capacity(positions.len());
        let mut remaining = positions;
        while let Some((&position, rest)) = remaining.split_first() {
            let cached = lock(&self.events).by_position.get(&position).cloned();
            if let Some(event) = cached {
                events.push((position, event));
                remaining = rest;
                continue;
            }
            let run = read_run(log, position, rest)?;
            remaining = rest.get(run.len().saturating_sub(1)..).unwrap_or_default();
            for (position, event) in run {
                let event = with_own_bytes(event);
                lock(&self.events).insert(position, event.clone(), self.limits.event_cache_bytes);
                events.push((position, event));
            }
        }
        Ok(events)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads the event at `first`, and those at the start of `later` that directly follow it in the log. One scan
/// is cheaper than a lookup for each. Returns nothing if the first event has been reclaimed.
fn read_run<L: EventLog>(
    log: &L,
    first: EventRevision,
    later: &[EventRevision],
) -> Result<Vec<(EventRevision, Event)>, L::Error> {
    let may_follow = |position: EventRevision, next: &EventRevision| {
        *next == position.next() || (next.main == position.main + 1 && next.sub == 0)
    };
    if !later.first().is_some_and(|next| may_follow(first, next)) {
        return Ok(Vec::from_iter(log.event(first)?.map(|event| (first, event))));
    }
    let mut run = Vec::new();
    let mut expected = first;
    let mut later = later.iter();
    log.visit_events(first, &mut |position, event| {
        if position != expected {
            return ControlFlow::Break(());
        }
        run.push((position, event));
        let Some(next) = later.next().filter(|next| may_follow(position, next)) else {
            return ControlFlow::Break(());
        };
        expected = *next;
        ControlFlow::Continue(())
    })?;
    Ok(run)
}

/// Copies the key and the value, which may be slices that keep a whole storage block alive.
fn with_own_bytes(mut event: Event) -> Event {
    event.kv.key = Bytes::copy_from_slice(&event.kv.key);
    event.kv.value = Bytes::copy_from_slice(&event.kv.value);
    event
}

fn group_by_revision(events: Vec<(EventRevision, Event)>) -> Vec<Change> {
    let revisions = events.chunk_by(|(a, _), (b, _)| a.main == b.main);
    let to_change = |revision: &[(EventRevision, Event)]| {
        let (position, _) = revision.first()?;
        Some(Change {
            revision: position.main,
            events: revision.iter().map(|(_, event)| event.clone()).collect(),
        })
    };
    revisions.filter_map(to_change).collect()
}

/// Chooses the events of one page.
struct PagePlan<'a> {
    query: &'a PageQuery<'a>,
    max_events: usize,
    /// Number of events that are yet to be passed over, because earlier fragments had them.
    events_to_skip: usize,
    positions: Vec<EventRevision>,
    bytes: usize,
    through: i64,
    is_cut: bool,
}

impl<'a> PagePlan<'a> {
    fn new(query: &'a PageQuery<'a>, max_events: usize) -> PagePlan<'a> {
        PagePlan {
            query,
            max_events,
            events_to_skip: query.sent_events - query.bookmark.events_before,
            positions: Vec::new(),
            bytes: 0,
            through: query.until,
            is_cut: false,
        }
    }

    /// Takes the next event on the watcher's keys. Breaks when the page is complete.
    fn add(&mut self, event: EventSummary) -> ControlFlow<()> {
        let revision = event.position.main;
        if revision > self.query.until {
            return ControlFlow::Break(());
        }
        if !self.query.filter.accepts(event.kind) {
            return ControlFlow::Continue(());
        }
        if revision == self.query.from && self.events_to_skip > 0 {
            self.events_to_skip -= 1;
            return ControlFlow::Continue(());
        }
        let has_earlier_revision = self.positions.first().is_some_and(|first| first.main < revision);
        let begins_revision = self.positions.last().is_none_or(|last| last.main < revision);
        let is_oversized = self.bytes > self.query.max_bytes;
        let has_enough_events = begins_revision && self.positions.len() >= self.max_events;
        if has_earlier_revision && (is_oversized || has_enough_events) {
            self.end_before(revision);
            return ControlFlow::Break(());
        }
        if is_oversized && self.query.may_cut {
            self.through = revision;
            self.is_cut = true;
            return ControlFlow::Break(());
        }
        self.positions.push(event.position);
        self.bytes += event.bytes as usize;
        ControlFlow::Continue(())
    }

    /// Leaves `revision` to the next page.
    fn end_before(&mut self, revision: i64) {
        self.positions.retain(|position| position.main < revision);
        self.through = revision - 1;
    }

    /// Returns the place in the query's first revision at which the page starts.
    fn bookmark(&self) -> Bookmark {
        match self.positions.first() {
            Some(first) if first.main == self.query.from => Bookmark {
                sub: first.sub,
                events_before: self.query.sent_events,
            },
            _ => Bookmark::default(),
        }
    }
}

/// The most recently read events. Watchers of the same keys take turns, so they need the same events at about
/// the same time.
#[derive(Debug, Default)]
struct EventCache {
    by_position: BTreeMap<EventRevision, Event>,
    /// The positions, in the order in which they were read.
    eviction_queue: VecDeque<EventRevision>,
    bytes: usize,
}

impl EventCache {
    fn insert(&mut self, position: EventRevision, event: Event, max_bytes: usize) {
        let bytes = event.size_bytes();
        let was_cached = self.by_position.insert(position, event).is_some();
        if was_cached {
            return;
        }
        self.bytes += bytes;
        self.eviction_queue.push_back(position);
        while self.bytes > max_bytes
            && let Some(oldest) = self.eviction_queue.pop_front()
            && let Some(evicted) = self.by_position.remove(&oldest)
        {
            self.bytes -= evicted.size_bytes();
        }
    }
}
