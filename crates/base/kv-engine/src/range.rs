//! Iteration over keys in order, which merges the write buffer's layers with the backend.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::backend::{BackendRange, BackendSnapshot};
use crate::error::EngineError;
use crate::keyspace::Keyspace;
use crate::layer::{Changes, Entry};
use crate::snapshot::View;
use crate::span::{Direction, Span};

/// Number of entries that the first search of a layer reads. Each further search reads twice as many, up to
/// [`MAX_READ_AHEAD_ENTRIES`].
const MIN_READ_AHEAD_ENTRIES: usize = 2;
const MAX_READ_AHEAD_ENTRIES: usize = 128;

/// A double-ended iterator over key-value pairs in key order.
pub struct Range {
    view: Arc<View>,
    keyspace: Keyspace,
    span: Span,
    /// Each end is opened when it is first read.
    front: Option<Cursor>,
    back: Option<Cursor>,
}

impl std::fmt::Debug for Range {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Range")
            .field("keyspace", &self.keyspace)
            .finish_non_exhaustive()
    }
}

impl Range {
    pub(crate) fn new(view: Arc<View>, keyspace: Keyspace, span: Span) -> Range {
        Range {
            view,
            keyspace,
            span,
            front: None,
            back: None,
        }
    }

    fn read(&mut self, direction: Direction) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let (cursor, opposite) = match direction {
            Direction::Ascending => (&mut self.front, &self.back),
            Direction::Descending => (&mut self.back, &self.front),
        };
        let cursor = cursor.get_or_insert_with(|| Cursor::new(&self.span));
        let opposite_key = opposite.as_ref().and_then(|cursor| cursor.last_key.as_ref());
        let layers = &self.view.layers;
        let frozen = layers.frozen.as_ref();
        let sources = Sources {
            active: layers.active.keyspaces.get(&self.keyspace),
            frozen: frozen.and_then(|layer| layer.keyspaces.get(&self.keyspace)),
            backend: &self.view.backend,
            keyspace: &self.keyspace,
            direction,
        };
        while let Some((key, value)) = cursor.next(&sources)? {
            if opposite_key.is_some_and(|limit| !direction.precedes(&key, limit)) {
                break;
            }
            if let Some(value) = value {
                cursor.last_key = Some(key.clone());
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}

impl Iterator for Range {
    type Item = Result<(Bytes, Bytes), EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read(Direction::Ascending).transpose()
    }
}

impl DoubleEndedIterator for Range {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.read(Direction::Descending).transpose()
    }
}

/// What a [`Cursor`] reads, from the newest data to the oldest.
struct Sources<'a> {
    active: Option<&'a Changes>,
    frozen: Option<&'a Changes>,
    backend: &'a BackendSnapshot,
    keyspace: &'a Keyspace,
    direction: Direction,
}

impl Sources<'_> {
    /// Returns a deleted range that hides the backend's `key`.
    fn tombstone_over(&self, key: &[u8]) -> Option<Span> {
        let mut layers = self.active.into_iter().chain(self.frozen);
        layers.find_map(|changes| changes.tombstone_over(key))
    }
}

/// The position of one end of a range.
struct Cursor {
    active: LayerCursor,
    frozen: LayerCursor,
    backend: BackendCursor,
    /// The key that this end returned last. The opposite end stops before it.
    last_key: Option<Bytes>,
}

impl Cursor {
    fn new(span: &Span) -> Cursor {
        Cursor {
            active: LayerCursor::new(span),
            frozen: LayerCursor::new(span),
            backend: BackendCursor {
                unread: span.clone(),
                range: None,
                head: None,
                is_exhausted: false,
            },
            last_key: None,
        }
    }

    /// Returns the newest entry of the next key, which may be a deletion.
    fn next(&mut self, sources: &Sources<'_>) -> Result<Option<Entry>, EngineError> {
        let direction = sources.direction;
        self.active.fill(sources.active, None, direction);
        self.frozen.fill(sources.frozen, sources.active, direction);
        self.backend.fill(sources)?;

        let mut heads = [
            &mut self.active.head,
            &mut self.frozen.head,
            &mut self.backend.head,
        ];
        // Of equal keys, the first head has the newest entry.
        let first = heads.iter_mut().reduce(|best, other| match (&**best, &**other) {
            (Some((best_key, _)), Some((key, _))) if direction.precedes(key, best_key) => other,
            (None, _) => other,
            _ => best,
        });
        let Some((key, value)) = first.and_then(|head| head.take()) else {
            return Ok(None);
        };
        for head in heads {
            head.take_if(|(older_key, _)| *older_key == key);
        }
        Ok(Some((key, value)))
    }
}

/// A position in one layer. It cannot borrow the layer, so it searches for its keys a few at a time.
struct LayerCursor {
    head: Option<Entry>,
    read_ahead: VecDeque<Entry>,
    /// The keys after `read_ahead`, or `None` if the layer has no more.
    unread: Option<Span>,
    read_ahead_entries: usize,
}

impl LayerCursor {
    fn new(span: &Span) -> LayerCursor {
        LayerCursor {
            head: None,
            read_ahead: VecDeque::new(),
            unread: Some(span.clone()),
            read_ahead_entries: MIN_READ_AHEAD_ENTRIES,
        }
    }

    /// Sets `head` to the next entry of `changes` that no range deletion in `newer` hides.
    fn fill(&mut self, changes: Option<&Changes>, newer: Option<&Changes>, direction: Direction) {
        let Some(changes) = changes else { return };
        while self.head.is_none() {
            if self.read_ahead.is_empty() {
                self.search(changes, direction);
            }
            let Some((key, value)) = self.read_ahead.pop_front() else {
                return;
            };
            let Some(tombstone) = newer.and_then(|newer| newer.tombstone_over(&key)) else {
                self.head = Some((key, value));
                return;
            };
            if self.read_ahead.is_empty()
                && let Some(unread) = &mut self.unread
            {
                unread.skip_span(tombstone, direction);
            }
        }
    }

    fn search(&mut self, changes: &Changes, direction: Direction) {
        let Some(mut unread) = self.unread.take() else {
            return;
        };
        let entries = changes.entries_in(&unread, direction);
        self.read_ahead.extend(entries.take(self.read_ahead_entries));
        if self.read_ahead.len() == self.read_ahead_entries
            && let Some((last_key, _)) = self.read_ahead.back()
        {
            unread.skip_key(last_key, direction);
            self.unread = Some(unread);
            self.read_ahead_entries = MAX_READ_AHEAD_ENTRIES.min(self.read_ahead_entries * 2);
        }
    }
}

/// A position in the backend.
struct BackendCursor {
    head: Option<Entry>,
    range: Option<BackendRange>,
    /// The keys for which `range` is opened.
    unread: Span,
    is_exhausted: bool,
}

impl BackendCursor {
    /// Sets `head` to the next pair that no range deletion hides. A deleted range is skipped in one step, by
    /// opening the backend's iterator again behind it.
    fn fill(&mut self, sources: &Sources<'_>) -> Result<(), EngineError> {
        while self.head.is_none() && !self.is_exhausted {
            let pair = match &mut self.range {
                Some(range) => range.next(sources.direction)?,
                None if self.unread.is_empty() => None,
                None => {
                    let range = sources.backend.range(sources.keyspace, &self.unread)?;
                    self.range.insert(range).next(sources.direction)?
                }
            };
            let Some((key, value)) = pair else {
                self.is_exhausted = true;
                break;
            };
            match sources.tombstone_over(&key) {
                Some(tombstone) => {
                    self.unread.skip_span(tombstone, sources.direction);
                    self.range = None;
                }
                None => self.head = Some((key, Some(value))),
            }
        }
        Ok(())
    }
}
