//! Sets of keys, as unions of ranges.

use std::ops::Bound;

use bytes::Bytes;

use crate::KeyRange;

/// A set of keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeSet {
    /// Sorted and disjoint. Overlapping or adjacent ranges are merged, so there is a gap between any two
    /// spans.
    spans: Vec<Span>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Span {
    start: Bytes,
    /// Exclusive end, or `None` if unbounded.
    end: Option<Bytes>,
}

impl Span {
    /// Whether `key` is at or before the span's exclusive end.
    fn reaches(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key <= end.as_ref())
    }
}

impl RangeSet {
    /// Builds the union of `ranges`. Empty ranges are ignored.
    pub fn union<'a>(ranges: impl IntoIterator<Item = &'a KeyRange>) -> RangeSet {
        let mut spans: Vec<Span> = ranges.into_iter().filter_map(to_span).collect();
        spans.sort_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match merged.last_mut() {
                Some(last) if last.reaches(&span.start) => {
                    let ends_within_last = span.end.as_ref().is_some_and(|end| last.reaches(end));
                    if !ends_within_last {
                        last.end = span.end;
                    }
                }
                _ => merged.push(span),
            }
        }
        RangeSet { spans: merged }
    }

    /// Whether every key of `keys` is in the set. An empty range is covered if its start key is.
    pub fn covers(&self, keys: &KeyRange) -> bool {
        let start = keys.start().as_ref();
        // Spans have gaps between them, so a single span must cover the whole range. The only candidate is
        // the last span that starts at or before `start`.
        let started_count = self.spans.partition_point(|span| span.start.as_ref() <= start);
        let Some(span) = self.spans[..started_count].last() else {
            return false;
        };
        let contains_start = span.end.as_ref().is_none_or(|end| start < end.as_ref());
        let contains_end = match keys.bounds() {
            // An empty range or a single key, for which `contains_start` decides.
            None | Some((_, Bound::Included(_))) => true,
            Some((_, Bound::Excluded(end))) => span.reaches(end),
            Some((_, Bound::Unbounded)) => span.end.is_none(),
        };
        contains_start && contains_end
    }
}

/// Converts a range to a span, or returns `None` if the range is empty.
fn to_span(keys: &KeyRange) -> Option<Span> {
    let (_, end) = keys.bounds()?;
    let end = match end {
        // The next key in byte order is the same one with a zero byte appended.
        Bound::Included(key) => Some([key, b"\0"].concat().into()),
        Bound::Excluded(end) => Some(Bytes::copy_from_slice(end)),
        Bound::Unbounded => None,
    };
    Some(Span {
        start: keys.start().clone(),
        end,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `a` (one key), `a..c` (exclusive end) or `a..*` (unbounded).
    fn range(text: &str) -> KeyRange {
        let (key, end) = text.split_once("..").unwrap_or((text, ""));
        let end = if end == "*" { "\0" } else { end };
        KeyRange::new(Bytes::from(key.to_owned()), Bytes::from(end.to_owned()))
    }

    /// Each row has the permitted ranges, the requested range, and whether it is covered.
    #[test]
    fn covers_only_ranges_within_the_union() {
        let table: &[(&[&str], &str, bool)] = &[
            (&["a"], "a", true),
            (&["a"], "b", false),
            (&["a"], "a..b", false),
            (&["a"], "a..*", false),
            // `a\0` directly follows `a`, so this range holds one key, and the next holds two.
            (&["a"], "a..a\0", true),
            (&["a"], "a..a\0\0", false),
            (&["a..c"], "a", true),
            (&["a..c"], "b..c", true),
            (&["a..c"], "c", false),
            (&["a..c"], "a..d", false),
            (&["a..c"], "a..*", false),
            (&["a..c", "c..e"], "b..d", true),
            (&["a..c", "d..e"], "b..e", false),
            (&["a..c", "b..e"], "a..e", true),
            (&["b..e", "a..z", "c..d"], "c..y", true),
            (&["a", "a\0"], "a..a\0\0", true),
            (&["b..*"], "b..*", true),
            (&["b..*"], "a..*", false),
            (&["b..*"], "zzz..*", true),
            (&["b..*", "a..c"], "a..*", true),
            (&["\0..*"], "\0..*", true),
            // A reversed range is empty.
            (&["c..a"], "c", false),
            (&["a..c"], "b..a", true),
            (&["a..c"], "d..a", false),
            (&[], "a", false),
            (&[], "b..a", false),
        ];
        for (permitted, requested, covered) in table {
            let permitted: Vec<KeyRange> = permitted.iter().map(|text| range(text)).collect();
            let set = RangeSet::union(&permitted);
            assert_eq!(
                set.covers(&range(requested)),
                *covered,
                "{permitted:?} {requested}"
            );
        }
    }
}
