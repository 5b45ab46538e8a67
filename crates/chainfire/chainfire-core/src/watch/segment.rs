//! An index of stored events by key, which holds no values.
//!
//! The index consists of *segments*, each for a stretch of consecutive events. A segment is built when it is
//! first needed. Stored events never change, so it stays valid for every revision that is not compacted.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
    sync::Arc,
};

use super::history::{EventLog, EventSummary, HistoryLimits};
use crate::{EventRevision, KeyRange};

#[derive(Debug)]
struct Entry {
    summary: EventSummary,
    /// The start and end of the event's key in [`Segment::keys`].
    key_start: u32,
    key_end: u32,
}

impl Entry {
    fn key<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        keys.get(self.key_start as usize..self.key_end as usize)
            .unwrap_or_default()
    }
}

/// The keys and positions of consecutive events.
#[derive(Debug)]
pub struct Segment {
    end: EventRevision,
    /// The keys of all entries, concatenated.
    keys: Vec<u8>,
    /// Sorted by key.
    entries: Vec<Entry>,
}

impl Segment {
    /// Reads the events from `start` up to the exclusive `end`, or as many as the limits allow.
    fn build<L: EventLog>(
        log: &L,
        start: EventRevision,
        mut end: EventRevision,
        limits: &HistoryLimits,
    ) -> Result<Segment, L::Error> {
        let mut keys = Vec::new();
        let mut entries = Vec::new();
        let mut read_bytes = 0;
        let offset = |keys: &[u8]| u32::try_from(keys.len()).unwrap_or(u32::MAX);
        log.visit_events(start, &mut |position, event| {
            let is_full = entries.len() >= limits.segment_events || read_bytes >= limits.segment_read_bytes;
            if is_full || position >= end {
                end = end.min(position);
                return ControlFlow::Break(());
            }
            read_bytes += event.size_bytes();
            let key_start = offset(&keys);
            keys.extend_from_slice(&event.kv.key);
            entries.push(Entry {
                summary: EventSummary::new(position, event.kind, event.kv.key.len() + event.kv.value.len()),
                key_start,
                key_end: offset(&keys),
            });
            ControlFlow::Continue(())
        })?;
        entries.sort_unstable_by_key(|entry| entry.key(&keys));
        entries.shrink_to_fit();
        keys.shrink_to_fit();
        Ok(Segment { end, keys, entries })
    }

    /// Returns the first position that the segment does not cover. It may be inside a revision.
    pub fn end(&self) -> EventRevision {
        self.end
    }

    /// Iterates over the position and key of every event, in key order.
    pub fn keys(&self) -> impl Iterator<Item = (EventRevision, &[u8])> {
        self.entries
            .iter()
            .map(|entry| (entry.summary.position, entry.key(&self.keys)))
    }

    /// Returns the events on `keys` from position `from` on, in the order in which they were written.
    pub(super) fn find(&self, keys: &KeyRange, from: EventRevision) -> Vec<EventSummary> {
        let is_before = |entry: &Entry| entry.key(&self.keys) < keys.start().as_ref();
        // Neighbouring writes often share a prefix, and most ranges then lie before or after all of them.
        let first = match self.entries.as_slice() {
            [lowest, ..] if !is_before(lowest) => 0,
            [.., highest] if is_before(highest) => return Vec::new(),
            entries => entries.partition_point(is_before),
        };
        let mut found: Vec<EventSummary> = self
            .entries
            .iter()
            .skip(first)
            .take_while(|entry| keys.contains(entry.key(&self.keys)))
            .map(|entry| entry.summary)
            .filter(|summary| summary.position >= from)
            .collect();
        found.sort_unstable_by_key(|summary| summary.position);
        found
    }

    fn size_bytes(&self) -> usize {
        size_of::<Segment>() + self.keys.len() + self.entries.len() * size_of::<Entry>()
    }
}

/// The most recently built segments. They do not overlap.
#[derive(Debug, Default)]
pub(super) struct SegmentCache {
    by_start: BTreeMap<EventRevision, Arc<Segment>>,
    /// The starts of the segments, in the order in which they were built.
    eviction_queue: VecDeque<EventRevision>,
    bytes: usize,
}

impl SegmentCache {
    /// Returns the segment that covers `position`, if it is cached.
    pub(super) fn get(&self, position: EventRevision) -> Option<Arc<Segment>> {
        let (_, segment) = self.by_start.range(..=position).next_back()?;
        (position < segment.end).then(|| segment.clone())
    }

    /// Builds and caches a segment from `start`, which no cached segment may cover. It ends with revision
    /// `until` at the latest.
    pub(super) fn build<L: EventLog>(
        &mut self,
        log: &L,
        start: EventRevision,
        until: i64,
        limits: &HistoryLimits,
    ) -> Result<Arc<Segment>, L::Error> {
        let mut end = EventRevision {
            main: until + 1,
            sub: 0,
        };
        if let Some((next_start, _)) = self.by_start.range(start..).next() {
            end = end.min(*next_start);
        }
        let segment = Arc::new(Segment::build(log, start, end, limits)?);
        self.bytes += segment.size_bytes();
        while self.bytes > limits.index_bytes
            && let Some(oldest) = self.eviction_queue.pop_front()
            && let Some(evicted) = self.by_start.remove(&oldest)
        {
            self.bytes -= evicted.size_bytes();
        }
        self.by_start.insert(start, segment.clone());
        self.eviction_queue.push_back(start);
        Ok(segment)
    }
}
