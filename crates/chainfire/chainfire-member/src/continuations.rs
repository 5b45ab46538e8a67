//! Makes a paginated list linear in its length.
//!
//! Each page reports how many keys remain, and counting them reads the whole rest of the range. That number is fixed for a
//! revision, so one page's count gives the next one's: the member remembers it until the client continues after the last key.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use chainfire_core::{KeyRange, Range, RangeOutcome};

/// Lists in progress that are remembered. The oldest is forgotten first, and its next page is counted again.
const MAX_LISTS: usize = 256;

/// The rest of a list.
#[derive(Debug)]
struct Continuation {
    keys: KeyRange,
    revision: i64,
    count: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Continuations(Mutex<VecDeque<Continuation>>);

/// Whether the range asks for its first keys, without an order or a filter.
fn is_page(range: &Range) -> bool {
    range.limit > 0
        && *range
            == Range {
                limit: range.limit,
                revision: range.revision,
                keys_only: range.keys_only,
                ..Range::of(range.keys.clone())
            }
}

impl Continuations {
    /// The number of keys in `range`, if it continues a remembered list.
    pub(crate) fn take_count(&self, range: &Range) -> Option<i64> {
        if range.revision <= 0 || !is_page(range) {
            return None;
        }
        let mut lists = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_continued = |list: &Continuation| list.revision == range.revision && list.keys == range.keys;
        let at = lists.iter().rposition(is_continued)?;
        lists.remove(at).map(|list| list.count)
    }

    /// Remembers what follows a page.
    pub(crate) fn remember(&self, range: &Range, page: &RangeOutcome) {
        let Some(last) = page.kvs.last().filter(|_| page.more && is_page(range)) else {
            return;
        };
        let rest = Continuation {
            keys: range.keys.after(&last.key).to_owned_bytes(),
            revision: if range.revision > 0 {
                range.revision
            } else {
                page.revision
            },
            // A page that more keys follow is full.
            count: page.count - range.limit,
        };
        let mut lists = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if lists.len() == MAX_LISTS {
            lists.pop_front();
        }
        lists.push_back(rest);
    }
}

#[cfg(test)]
mod tests {
    use chainfire_core::{KeyValue, SortOrder};

    use super::*;

    fn page(from: &'static str, revision: i64) -> Range {
        Range {
            limit: 1,
            revision,
            ..Range::of(KeyRange::new(from.into(), "z".into()))
        }
    }

    /// `a`, the first of ten keys.
    fn first_of_ten(revision: i64) -> RangeOutcome {
        RangeOutcome {
            revision,
            kvs: vec![KeyValue {
                key: "a".into(),
                ..KeyValue::default()
            }],
            more: true,
            count: 10,
        }
    }

    #[test]
    fn only_the_same_rest_at_the_same_revision_has_a_count() {
        let lists = Continuations::default();
        lists.remember(&page("a", 0), &first_of_ten(7));
        let other_end = Range {
            keys: KeyRange::new("a\0".into(), "y".into()),
            ..page("a\0", 7)
        };
        let filtered = Range {
            min_mod_revision: 3,
            ..page("a\0", 7)
        };
        for other in [page("a\0", 0), page("a\0", 8), page("b", 7), other_end, filtered] {
            assert_eq!(lists.take_count(&other), None, "{other:?}");
        }
        assert_eq!(lists.take_count(&page("a\0", 7)), Some(9));

        lists.remember(&page("a", 5), &first_of_ten(7));
        assert_eq!(lists.take_count(&page("a\0", 7)), None);
        assert_eq!(lists.take_count(&page("a\0", 5)), Some(9));
    }

    #[test]
    fn a_sorted_page_says_nothing_about_the_keys_after_it() {
        let lists = Continuations::default();
        let sorted = Range {
            sort_order: SortOrder::Descend,
            ..page("a", 7)
        };
        lists.remember(&sorted, &first_of_ten(7));
        assert_eq!(lists.take_count(&page("a\0", 7)), None);
    }

    #[test]
    fn the_oldest_list_is_forgotten() {
        let lists = Continuations::default();
        for revision in (1..).take(MAX_LISTS + 1) {
            lists.remember(&page("a", 0), &first_of_ten(revision));
        }
        assert_eq!(lists.take_count(&page("a\0", 1)), None);
        assert_eq!(lists.take_count(&page("a\0", 2)), Some(9));
    }
}
