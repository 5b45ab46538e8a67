//! Key ranges in one normal form: an included start and an excluded end.

use std::ops::Bound;

use bytes::Bytes;

use crate::keyspace::MAX_KEY_BYTES;

/// The keys from `start` up to, but not including, `end`. The default span holds every key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Span {
    pub(crate) start: Bytes,
    /// `None` if the span has no upper limit.
    pub(crate) end: Option<Bytes>,
}

/// The order in which a span is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl Direction {
    /// Whether key `a` is read before key `b`.
    pub(crate) fn precedes(self, a: &[u8], b: &[u8]) -> bool {
        match self {
            Direction::Ascending => a < b,
            Direction::Descending => a > b,
        }
    }
}

impl Span {
    pub(crate) fn new(bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Span {
        let start = match bounds.0 {
            Bound::Included(key) => Bytes::copy_from_slice(key),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Bytes::new(),
        };
        let end = match bounds.1 {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(Bytes::copy_from_slice(key)),
            Bound::Unbounded => None,
        };
        Span { start, end }
    }

    /// Returns the span of the keys that start with `prefix`.
    pub(crate) fn with_prefix(prefix: &[u8]) -> Span {
        Span {
            start: Bytes::copy_from_slice(prefix),
            end: prefix_end(prefix).map(Bytes::from),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }

    /// Removes `key`, and every key that is read before it, from the span.
    pub(crate) fn skip_key(&mut self, key: &Bytes, direction: Direction) {
        match direction {
            Direction::Ascending => self.start = successor(key),
            Direction::Descending => self.end = Some(key.clone()),
        }
    }

    /// Removes the overlapping span `skipped`, and every key that is read before it, from the span.
    pub(crate) fn skip_span(&mut self, skipped: Span, direction: Direction) {
        match (direction, skipped.end) {
            (Direction::Ascending, Some(end)) => self.start = end,
            (Direction::Ascending, None) => self.end = Some(Bytes::new()),
            (Direction::Descending, _) => self.end = Some(skipped.start),
        }
    }

    /// Returns equivalent bounds that are no longer than a key may be, which fjall requires.
    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let start = match truncated(&self.start) {
            Some(longest_key) => Bound::Excluded(longest_key),
            None if self.start.is_empty() => Bound::Unbounded,
            None => Bound::Included(&self.start[..]),
        };
        let end = match self.end.as_deref() {
            Some(end) => truncated(end).map_or(Bound::Excluded(end), Bound::Included),
            None => Bound::Unbounded,
        };
        (start, end)
    }
}

/// Returns the first [`MAX_KEY_BYTES`] of a bound that is longer than that.
fn truncated(bound: &[u8]) -> Option<&[u8]> {
    let (head, rest) = bound.split_at_checked(MAX_KEY_BYTES)?;
    (!rest.is_empty()).then_some(head)
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the smallest key that is greater than every key with `prefix`, or `None` if there is no such key.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    // Increment the last byte that can be incremented, and drop the 0xFF bytes after it.
    let last_index = prefix.iter().rposition(|b| *b != 0xFF)?;
    let mut end = prefix.get(..=last_index)?.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    Some(end)
}
