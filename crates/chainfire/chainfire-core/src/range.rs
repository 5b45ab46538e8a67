//! Key ranges in etcd's notation: a start key, and a range end that is empty, `\0` or an exclusive bound.

use std::ops::Bound;

use bytes::Bytes;

/// Start and end of a range in an ordered map.
pub type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A set of consecutive keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    start: Bytes,
    end: End,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    /// The range holds only its start key.
    Single,
    /// Every key from the start on.
    Unbounded,
    /// Every key before this one.
    Before(Bytes),
}

impl KeyRange {
    /// Creates a range from a request's fields. An empty `range_end` means the single key `key`, and `\0`
    /// means every key from `key` on.
    pub fn new(key: Bytes, range_end: Bytes) -> KeyRange {
        let end = match range_end.as_ref() {
            [] => End::Single,
            [0] => End::Unbounded,
            _ => End::Before(range_end),
        };
        KeyRange { start: key, end }
    }

    /// Creates a range that holds only `key`.
    pub fn single(key: Bytes) -> KeyRange {
        KeyRange {
            start: key,
            end: End::Single,
        }
    }

    /// Whether this is a single-key range.
    pub fn is_single(&self) -> bool {
        self.end == End::Single
    }

    /// Returns the exclusive end, or `None` for an unbounded or single-key range.
    pub(crate) fn exclusive_end(&self) -> Option<&Bytes> {
        match &self.end {
            End::Single | End::Unbounded => None,
            End::Before(end) => Some(end),
        }
    }

    /// Copies the range into its own allocations, so that it does not keep a larger buffer alive.
    pub fn to_owned_bytes(&self) -> KeyRange {
        let end = match &self.end {
            End::Before(end) => End::Before(Bytes::copy_from_slice(end)),
            other => other.clone(),
        };
        KeyRange {
            start: Bytes::copy_from_slice(&self.start),
            end,
        }
    }

    /// Returns the part of the range that follows `key`. The range must contain `key`.
    pub fn after(&self, key: &[u8]) -> KeyRange {
        // The next key in byte order is the same one with a zero byte appended.
        let mut next = Vec::with_capacity(key.len() + 1);
        next.extend_from_slice(key);
        next.push(0);
        KeyRange {
            start: next.into(),
            end: match &self.end {
                // Nothing follows a single key. An end that is not after the start makes the range empty.
                End::Single => End::Before(Bytes::new()),
                end => end.clone(),
            },
        }
    }

    pub fn start(&self) -> &Bytes {
        &self.start
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        let is_before_end = match &self.end {
            End::Single => key == self.start.as_ref(),
            End::Unbounded => true,
            End::Before(end) => key < end.as_ref(),
        };
        key >= self.start.as_ref() && is_before_end
    }

    /// Whether the range holds no keys, because its end is not after its start.
    pub fn is_empty(&self) -> bool {
        matches!(&self.end, End::Before(end) if *end <= self.start)
    }

    /// Whether every key in the range starts with `prefix`.
    pub fn within_prefix(&self, prefix: &[u8]) -> bool {
        if !self.start.starts_with(prefix) {
            return false;
        }
        match &self.end {
            End::Single => true,
            End::Unbounded => prefix.is_empty(),
            End::Before(end) => match prefix_end(prefix) {
                None => true,
                Some(limit) => end.as_ref() <= limit.as_slice(),
            },
        }
    }

    /// Whether any key in the range starts with `prefix`.
    pub fn touches_prefix(&self, prefix: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        // The range and the keys with the prefix overlap if each starts before the other ends.
        let starts_before_prefix_ends = match prefix_end(prefix) {
            None => true,
            Some(limit) => self.start.as_ref() < limit.as_slice(),
        };
        let ends_after_prefix_starts = match &self.end {
            End::Single => self.start.starts_with(prefix),
            End::Unbounded => true,
            End::Before(end) => end.as_ref() > prefix,
        };
        starts_before_prefix_ends && ends_after_prefix_starts
    }

    /// Returns the bounds for querying an ordered map, or `None` for an empty range, whose bounds could make
    /// such a query panic.
    pub fn bounds(&self) -> Option<Bounds<'_>> {
        if self.is_empty() {
            return None;
        }
        let start = Bound::Included(self.start.as_ref());
        Some(match &self.end {
            End::Single => (start, start),
            End::Unbounded => (start, Bound::Unbounded),
            End::Before(end) => (start, Bound::Excluded(end.as_ref())),
        })
    }
}

/// Returns the smallest key that is greater than every key with this prefix, or `None` if there is no such
/// key.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange::new(Bytes::from_static(key), Bytes::from_static(end))
    }

    #[test]
    fn contains_respects_each_kind_of_end() {
        assert!(range(b"a", b"").contains(b"a"));
        assert!(!range(b"a", b"").contains(b"aa"));
        assert!(range(b"a", b"\0").contains(b"zzz"));
        assert!(!range(b"b", b"\0").contains(b"a"));
        assert!(range(b"a", b"b").contains(b"azz"));
        assert!(!range(b"a", b"b").contains(b"b"));
        assert!(range(b"b", b"a").is_empty());
        assert!(!range(b"b", b"a").contains(b"b"));
    }

    #[test]
    fn after_returns_the_rest_of_the_range() {
        assert_eq!(range(b"a", b"c").after(b"b"), range(b"b\0", b"c"));
        assert_eq!(range(b"a", b"\0").after(b"b"), range(b"b\0", b"\0"));
        assert!(range(b"a", b"b").after(b"a").contains(b"aa"));
        assert!(range(b"a", b"").after(b"a").is_empty());
    }

    #[test]
    fn within_prefix_requires_every_key_to_match() {
        assert!(range(b"/aegis/x", b"").within_prefix(b"/aegis/"));
        // `0` is the byte after `/`, so `/aegis0` is the exclusive end of the prefix.
        assert!(range(b"/aegis/", b"/aegis0").within_prefix(b"/aegis/"));
        assert!(!range(b"/aegis/", b"/aegis1").within_prefix(b"/aegis/"));
        assert!(!range(b"/aegis/", b"\0").within_prefix(b"/aegis/"));
        assert!(!range(b"/aegi", b"").within_prefix(b"/aegis/"));
        assert!(range(b"/x", b"\0").within_prefix(b""));
    }

    #[test]
    fn touches_prefix_requires_any_key_to_match() {
        assert!(range(b"/", b"\0").touches_prefix(b"/aegis/"));
        assert!(range(b"/a", b"/b").touches_prefix(b"/aegis/"));
        assert!(range(b"/aegis/secret", b"").touches_prefix(b"/aegis/"));
        assert!(!range(b"/aegis0", b"\0").touches_prefix(b"/aegis/"));
        assert!(!range(b"/a", b"/aegis/").touches_prefix(b"/aegis/"));
        assert!(!range(b"/other", b"").touches_prefix(b"/aegis/"));
    }
}
