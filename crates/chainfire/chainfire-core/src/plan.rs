//! Executes range reads in two steps. Planning uses the in-memory index under the store's lock. Fetching then
//! reads values and past versions from storage without the lock.
//!
//! A [`Version`] is the metadata of one write to a key: its revisions, its lease and the key's write count.
//!
//! Branches on `planted::is` are deliberate bugs that verify the tests. Only test builds can take them.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::{
    EventKind, EventRevision, KeyRange, KeyValue, OpError, Range, RangeOutcome, SortOrder, SortTarget,
    Version,
    planted::{self, Bug},
    storage::RevisionReader,
};

/// Reading a change, which includes its value, costs about as much as listing this many keys at a past
/// revision.
const KEYS_PER_CHANGE: usize = 8;
/// Number of changes that are held in memory at a time while they are counted.
const CHANGES_PER_SCAN: usize = 64;

/// A range read that has been resolved as far as the index allows.
#[derive(Debug, Clone)]
pub struct RangePlan {
    /// The store's revision when the plan was made.
    store_revision: i64,
    range: Range,
    selection: Selection,
}

#[derive(Debug, Clone)]
enum Selection {
    /// A read at the current revision, with the versions selected from the index.
    Current {
        /// Number of keys in the whole range, regardless of the limit and the filters.
        count: i64,
        entries: Vec<(Bytes, Version)>,
    },
    /// A read at a past revision, which only storage can resolve.
    Past {
        revision: i64,
        /// Number of keys in the range at the store's revision, if that can save listing them all.
        current_count: Option<usize>,
    },
}

impl RangePlan {
    /// Plans a read at the current revision.
    pub(crate) fn current<'a>(
        range: &Range,
        store_revision: i64,
        keys: impl Iterator<Item = (&'a Bytes, Version)>,
    ) -> RangePlan {
        let mut selector = Selector::new(range);
        for (key, version) in keys {
            selector.count_and_collect(key, version);
        }
        RangePlan {
            store_revision,
            range: range.clone(),
            selection: Selection::Current {
                count: selector.count,
                entries: selector.entries,
            },
        }
    }

    /// Plans a read at the past revision `read_revision`.
    pub(crate) fn past(range: &Range, store_revision: i64, read_revision: i64) -> RangePlan {
        RangePlan {
            store_revision,
            range: range.clone(),
            selection: Selection::Past {
                revision: read_revision,
                current_count: None,
            },
        }
    }

    /// Lets a read at a past revision derive its count from the number of keys that its range has now.
    /// `count_keys` is called only if the response needs just some of the keys.
    pub(crate) fn with_current_count(mut self, count_keys: impl FnOnce() -> usize) -> RangePlan {
        let needs_all_keys = Selector::new(&self.range).max_entries == usize::MAX;
        if let Selection::Past { current_count, .. } = &mut self.selection
            && !needs_all_keys
        {
            *current_count = Some(count_keys());
        }
        self
    }

    /// Completes the read from storage. Returns `None` if compaction has since removed data that the plan
    /// needs; the caller must then plan again.
    pub fn fetch<S: RevisionReader>(self, storage: &S) -> Result<Option<RangeOutcome>, S::Error> {
        let (count, entries) = match self.selection {
            Selection::Current { count, entries } => (count, entries),
            Selection::Past {
                revision,
                current_count,
            } => {
                // Count first, so that `versions_at` detects a compaction that has removed counted changes.
                let known_count = match current_count {
                    Some(count) => self.count_at(revision, count, storage)?,
                    None => None,
                };
                let mut selector = Selector::new(&self.range);
                let is_readable = storage.versions_at(&self.range.keys, revision, &mut |key, version| {
                    selector.count_and_collect(key, version);
                    if known_count.is_some() && selector.entries.len() == selector.max_entries {
                        return ControlFlow::Break(());
                    }
                    ControlFlow::Continue(())
                })?;
                if !is_readable {
                    return Ok(None);
                }
                (known_count.unwrap_or(selector.count), selector.entries)
            }
        };
        build_outcome(&self.range, self.store_revision, count, entries, storage)
    }

    /// Returns the number of keys in the range at a past revision, by undoing the creations and deletions
    /// since. Returns `None` if there are so many changes that listing the keys is cheaper.
    fn count_at<S: RevisionReader>(
        &self,
        revision: i64,
        current_count: usize,
        storage: &S,
    ) -> Result<Option<i64>, S::Error> {
        let saved_keys = current_count.saturating_sub(Selector::new(&self.range).max_entries);
        let mut changes_left = saved_keys / KEYS_PER_CHANGE;
        // Each revision has at least one change.
        let min_changes = usize::try_from(self.store_revision - revision).unwrap_or(usize::MAX);
        if min_changes > changes_left {
            return Ok(None);
        }
        let mut count = i64::try_from(current_count).unwrap_or(i64::MAX);
        let mut from = EventRevision {
            main: revision + 1,
            sub: 0,
        };
        while changes_left > 0 {
            let limit = changes_left.min(CHANGES_PER_SCAN);
            let changes = storage.scan(from, limit)?;
            for (position, event) in &changes {
                if position.main > self.store_revision {
                    return Ok(Some(count));
                }
                from = position.next();
                if !self.range.keys.contains(&event.kv.key) {
                    continue;
                }
                match event.kind {
                    EventKind::Put if event.kv.version == 1 => count -= 1,
                    EventKind::Put => {}
                    EventKind::Delete => count += 1,
                }
            }
            if changes.len() < limit {
                return Ok(Some(count));
            }
            changes_left -= limit;
        }
        Ok(None)
    }
}

/// One page of a range in key order. Unlike [`RangePlan`], it does not visit or count the rest of the range.
#[derive(Debug, Clone)]
pub struct Page {
    /// The store's revision when the page was planned.
    pub store_revision: i64,
    selection: PageSelection,
}

/// The keys of a page, without their values.
#[derive(Debug, Clone)]
struct PageEntries {
    entries: Vec<(Bytes, Version)>,
    /// Whether the range has more keys after `entries`.
    more: bool,
}

#[derive(Debug, Clone)]
enum PageSelection {
    /// A page at the current revision, already selected from the index.
    Current(PageEntries),
    /// Up to `limit` keys of the range at a past revision, which only storage can resolve.
    Past {
        keys: KeyRange,
        revision: i64,
        limit: usize,
    },
}

impl PageSelection {
    /// Returns the page's keys, or `None` if its past revision has been compacted.
    fn resolve<S: RevisionReader>(self, storage: &S) -> Result<Option<PageEntries>, S::Error> {
        match self {
            PageSelection::Current(selected) => Ok(Some(selected)),
            PageSelection::Past {
                keys,
                revision,
                limit,
            } => {
                let mut entries = Vec::new();
                let mut more = false;
                let is_readable = storage.versions_at(&keys, revision, &mut |key, version| {
                    if entries.len() == limit {
                        more = true;
                        return ControlFlow::Break(());
                    }
                    entries.push((key.clone(), version));
                    ControlFlow::Continue(())
                })?;
                if !is_readable {
                    return Ok(None);
                }
                Ok(Some(PageEntries { entries, more }))
            }
        }
    }
}

impl Page {
    pub(crate) fn current<'a>(
        store_revision: i64,
        mut keys: impl Iterator<Item = (&'a Bytes, Version)>,
        limit: usize,
    ) -> Page {
        let entries = keys
            .by_ref()
            .take(limit)
            .map(|(key, version)| (key.clone(), version))
            .collect();
        let more = keys.next().is_some();
        Page {
            store_revision,
            selection: PageSelection::Current(PageEntries { entries, more }),
        }
    }

    pub(crate) fn past(store_revision: i64, keys: &KeyRange, read_revision: i64, limit: usize) -> Page {
        let keys = keys.clone();
        Page {
            store_revision,
            selection: PageSelection::Past {
                keys,
                revision: read_revision,
                limit,
            },
        }
    }

    /// Fetches at least one pair, and stops once the pairs total `max_bytes`. Also returns whether more pairs
    /// follow. Returns `None` if compaction has since removed data that the page needs.
    pub fn fetch<S: RevisionReader>(
        self,
        storage: &S,
        keys_only: bool,
        max_bytes: usize,
    ) -> Result<Option<(Vec<KeyValue>, bool)>, S::Error> {
        let Some(PageEntries { entries, mut more }) = self.selection.resolve(storage)? else {
            return Ok(None);
        };

        let mut kvs = Vec::new();
        let mut fetched_bytes = 0;
        for (key, version) in entries {
            if fetched_bytes >= max_bytes {
                more = true;
                break;
            }
            let value = if keys_only {
                Bytes::new()
            } else {
                let Some(value) = storage.value(version.revision)? else {
                    return Ok(None);
                };
                value
            };
            fetched_bytes += key.len() + value.len();
            kvs.push(to_key_value(key, version, value));
        }
        Ok(Some((kvs, more)))
    }
}

/// Counts all keys of a range, and collects those that may be in the response.
struct Selector<'a> {
    range: &'a Range,
    /// Maximum number of entries to collect.
    max_entries: usize,
    count: i64,
    entries: Vec<(Bytes, Version)>,
}

impl<'a> Selector<'a> {
    fn new(range: &'a Range) -> Selector<'a> {
        let max_entries = if range.count_only {
            0
        } else if range.sort_order != SortOrder::None || is_filtered(range) {
            // Sorting and filtering need every entry.
            usize::MAX
        } else {
            // One entry beyond the limit is enough to tell whether the response has `more`.
            //
            // A request that has a sort target but no sort order also takes this branch. As in etcd, it is
            // then sorted among these first entries only.
            effective_limit(range).saturating_add(1)
        };
        Selector {
            range,
            max_entries,
            count: 0,
            entries: Vec::new(),
        }
    }

    /// Counts a key, and collects it if it passes the filters and there is room.
    fn count_and_collect(&mut self, key: &Bytes, version: Version) {
        self.count += 1;
        if self.entries.len() < self.max_entries && matches_filters(self.range, &version) {
            self.entries.push((key.clone(), version));
        }
    }
}

/// Sorts the entries, applies the limit and fetches the values. Returns `None` if a value has been reclaimed
/// by compaction.
fn build_outcome<S: RevisionReader>(
    range: &Range,
    store_revision: i64,
    count: i64,
    mut entries: Vec<(Bytes, Version)>,
    storage: &S,
) -> Result<Option<RangeOutcome>, S::Error> {
    let limit = effective_limit(range);
    let count = if planted::is(Bug::CountLimited) {
        count.min(i64::try_from(limit).unwrap_or(i64::MAX))
    } else {
        count
    };

    // Sorting by value needs every value, so in that case the limit applies only after fetching.
    let sorts_by_value = range.sort_target == SortTarget::Value;
    let more = entries.len() > limit;
    sort_by_key_or_metadata(range, &mut entries);
    if !sorts_by_value {
        entries.truncate(limit);
    }

    let needs_values = !range.keys_only || sorts_by_value;
    let mut kvs = Vec::with_capacity(entries.len());
    for (key, version) in entries {
        let value = if needs_values {
            let Some(value) = storage.value(version.revision)? else {
                return Ok(None);
            };
            value
        } else {
            Bytes::new()
        };
        kvs.push(to_key_value(key, version, value));
    }

    if sorts_by_value {
        sort_by_value(range, &mut kvs);
        kvs.truncate(limit);
    }
    if range.keys_only {
        for kv in &mut kvs {
            kv.value = Bytes::new();
        }
    }
    Ok(Some(RangeOutcome {
        revision: store_revision,
        kvs,
        more,
        count,
    }))
}

fn to_key_value(key: Bytes, version: Version, value: Bytes) -> KeyValue {
    KeyValue {
        key,
        create_revision: version.create_revision,
        mod_revision: version.revision.main,
        version: version.version,
        value,
        lease: version.lease,
    }
}

/// Returns the request's limit, or `usize::MAX` if it has none (0 or less).
fn effective_limit(range: &Range) -> usize {
    if range.limit > 0 {
        usize::try_from(range.limit).unwrap_or(usize::MAX)
    } else {
        usize::MAX
    }
}

fn is_filtered(range: &Range) -> bool {
    [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ]
    .iter()
    .any(|bound| *bound != 0)
}

/// Whether a version is within the request's revision bounds. A bound of 0 is disabled.
fn matches_filters(range: &Range, version: &Version) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    let mod_revision = version.revision.main;
    let create_revision = version.create_revision;
    within(mod_revision, range.min_mod_revision, range.max_mod_revision)
        && within(
            create_revision,
            range.min_create_revision,
            range.max_create_revision,
        )
}

/// Whether the response is in descending order. Without a sort order it is ascending.
fn is_descending(range: &Range) -> bool {
    match range.sort_order {
        SortOrder::Ascend => false,
        SortOrder::Descend => true,
        SortOrder::None if planted::is(Bug::SortDescends) => range.sort_target != SortTarget::Key,
        SortOrder::None => false,
    }
}

/// Sorts `entries`, which arrive in ascending key order, by the request's sort target. Does nothing if the
/// target is the value, because values have not been fetched yet.
fn sort_by_key_or_metadata(range: &Range, entries: &mut [(Bytes, Version)]) {
    match range.sort_target {
        SortTarget::Key if is_descending(range) => entries.reverse(),
        SortTarget::Key | SortTarget::Value => {}
        SortTarget::Version => sort_by_field(range, entries, |metadata| metadata.version),
        SortTarget::Create => sort_by_field(range, entries, |metadata| metadata.create_revision),
        SortTarget::Mod => sort_by_field(range, entries, |metadata| metadata.revision.main),
    }
}

fn sort_by_field(range: &Range, entries: &mut [(Bytes, Version)], field: fn(&Version) -> i64) {
    if is_descending(range) {
        entries.sort_by_key(|(_, version)| std::cmp::Reverse(field(version)));
    } else {
        entries.sort_by_key(|(_, version)| field(version));
    }
}

fn sort_by_value(range: &Range, kvs: &mut [KeyValue]) {
    if is_descending(range) {
        kvs.sort_by(|a, b| b.value.cmp(&a.value));
    } else {
        kvs.sort_by(|a, b| a.value.cmp(&b.value));
    }
}

/// Resolves a requested revision, where 0 or less means the current one. Fails if it is in the future or has
/// been compacted.
pub(crate) fn resolve_revision(revision: i64, store_revision: i64, compacted: i64) -> Result<i64, OpError> {
    let read_revision = if revision <= 0 { store_revision } else { revision };
    if read_revision > store_revision {
        return Err(OpError::FutureRevision);
    }
    if read_revision < compacted {
        return Err(OpError::Compacted);
    }
    Ok(read_revision)
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, convert::Infallible};

    use super::*;
    use crate::{
        Event,
        storage::{MemoryStore, RevisionStore},
    };

    /// Counts the events and the versions that are listed.
    #[derive(Default)]
    struct CountingStore {
        events: MemoryStore,
        listed: Cell<usize>,
    }

    impl CountingStore {
        /// Writes one event of a key's `version`, which is 0 for a deletion.
        fn write(&mut self, main: i64, key: &str, version: i64) {
            let sub = u32::try_from(self.events.len()).unwrap();
            let event = Event {
                kind: if version == 0 {
                    EventKind::Delete
                } else {
                    EventKind::Put
                },
                kv: KeyValue {
                    key: Bytes::copy_from_slice(key.as_bytes()),
                    version,
                    ..KeyValue::default()
                },
                prev: None,
            };
            self.events.put(EventRevision { main, sub }, &event).unwrap();
        }
    }

    impl RevisionReader for CountingStore {
        type Error = Infallible;

        fn get(&self, at: EventRevision) -> Result<Option<Event>, Infallible> {
            self.events.get(at)
        }

        fn scan(&self, from: EventRevision, limit: usize) -> Result<Vec<(EventRevision, Event)>, Infallible> {
            let events = self.events.scan(from, limit)?;
            self.listed.set(self.listed.get() + events.len());
            Ok(events)
        }

        fn versions_at(
            &self,
            keys: &KeyRange,
            revision: i64,
            visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
        ) -> Result<bool, Infallible> {
            self.events.versions_at(keys, revision, &mut |key, version| {
                self.listed.set(self.listed.get() + 1);
                visit(key, version)
            })
        }
    }

    #[test]
    fn a_first_page_at_a_past_revision_lists_only_its_keys_and_the_later_changes() {
        let mut store = CountingStore::default();
        for number in 0..1000 {
            store.write(2, &format!("a/{number}"), 1);
        }
        for number in 0..70 {
            store.write(3, &format!("a/{number}"), 0);
        }
        store.write(4, "a/0", 1);
        store.write(5, "a/0", 2);
        store.write(6, "b", 1);
        // This revision is written after the read was planned.
        store.write(7, "a/later", 1);
        let range = Range {
            limit: 10,
            ..Range::for_keys(KeyRange::new("a/".into(), "a0".into()))
        };
        for revision in 2..6 {
            let plan = RangePlan::past(&range, 6, revision);
            let expected = plan.clone().fetch(&store.events).unwrap();
            assert_eq!(plan.with_current_count(|| 931).fetch(&store).unwrap(), expected);
            assert!(store.listed.take() < 100);
        }
    }
}
