//! Caches key counts between the pages of a list, so that listing takes linear rather than quadratic time.
//!
//! Each page reports how many keys remain, and counting them scans the whole rest of the range. The count is
//! fixed for a given revision, so each page's count follows from the previous one. The member caches it until
//! the client requests the keys after the previous page.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use chainfire_core::{KeyRange, Range, RangeOutcome};

/// Maximum number of lists in progress that are cached. The oldest is evicted first, and its next page is
/// then counted again.
const MAX_LISTS: usize = 256;

/// The remaining range of a list, and the number of keys in it at `revision`.
#[derive(Debug)]
struct Continuation {
    keys: KeyRange,
    revision: i64,
    count: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Continuations(Mutex<VecDeque<Continuation>>);

/// Whether `range` is a plain page request: it has a limit, but no sorting or filter.
fn is_page(range: &Range) -> bool {
    let plain_page = Range {
        limit: range.limit,
        revision: range.revision,
        keys_only: range.keys_only,
        ..Range::for_keys(range.keys.clone())
    };
    range.limit > 0 && *range == plain_page
}

impl Continuations {
    /// Removes and returns the cached number of keys in `range`, if it continues a cached list.
    pub(crate) fn take_count(&self, range: &Range) -> Option<i64> {
        // A request without a revision reads the current one, at which the count may have changed.
        if range.revision <= 0 || !is_page(range) {
            return None;
        }
        let mut lists = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_continued = |list: &Continuation| list.revision == range.revision && list.keys == range.keys;
        let index = lists.iter().rposition(is_continued)?;
        lists.remove(index).map(|list| list.count)
    }

    /// Caches the count of the keys that follow `page`.
    pub(crate) fn cache_remainder(&self, range: &Range, page: &RangeOutcome) {
        if !page.more || !is_page(range) {
            return;
        }
        let Some(last) = page.kvs.last() else {
            return;
        };
        let rest = Continuation {
            keys: range.keys.after(&last.key).to_owned_bytes(),
            revision: if range.revision > 0 {
                range.revision
            } else {
                page.revision
            },
            // More keys follow, so this page has exactly `limit` keys.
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

    /// The revision of a request that reads the current state.
    const CURRENT: i64 = 0;

    /// Requests one key from the range `from..z`. The page after the key `a` starts at `"a\0"`.
    fn page(from: &'static str, revision: i64) -> Range {
        Range {
            limit: 1,
            revision,
            ..Range::for_keys(KeyRange::new(from.into(), "z".into()))
        }
    }

    /// Returns a page with only the key `a`, the first of ten.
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
    fn count_is_cached_only_for_the_same_remainder_and_revision() {
        let lists = Continuations::default();
        lists.cache_remainder(&page("a", CURRENT), &first_of_ten(7));
        let other_end = Range {
            keys: KeyRange::new("a\0".into(), "y".into()),
            ..page("a\0", 7)
        };
        let filtered = Range {
            min_mod_revision: 3,
            ..page("a\0", 7)
        };
        for other in [
            page("a\0", CURRENT),
            page("a\0", 8),
            page("b", 7),
            other_end,
            filtered,
        ] {
            assert_eq!(lists.take_count(&other), None, "{other:?}");
        }
        assert_eq!(lists.take_count(&page("a\0", 7)), Some(9));

        // A list at an older revision is cached under that revision, not under the store's.
        lists.cache_remainder(&page("a", 5), &first_of_ten(7));
        assert_eq!(lists.take_count(&page("a\0", 7)), None);
        assert_eq!(lists.take_count(&page("a\0", 5)), Some(9));
    }

    #[test]
    fn a_sorted_page_is_not_cached() {
        let lists = Continuations::default();
        let sorted = Range {
            sort_order: SortOrder::Descend,
            ..page("a", 7)
        };
        lists.cache_remainder(&sorted, &first_of_ten(7));
        assert_eq!(lists.take_count(&page("a\0", 7)), None);
    }

    #[test]
    fn the_oldest_list_is_evicted() {
        let lists = Continuations::default();
        for revision in (1..).take(MAX_LISTS + 1) {
            lists.cache_remainder(&page("a", CURRENT), &first_of_ten(revision));
        }
        assert_eq!(lists.take_count(&page("a\0", 1)), None);
        assert_eq!(lists.take_count(&page("a\0", 2)), Some(9));
    }
}
