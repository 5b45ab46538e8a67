//! Orders changes by revision and reconstructs the state before them. No I/O.
//!
//! Changes come from two sources, which are listed and watched separately: stored records and the names of
//! running VMs. A *listing* is a full read of a source at one revision.
//!
//! Chainfire keeps an hour of history. Reverting those changes from the listings gives the contents of an
//! hour ago. Replaying them in order then gives a new server the same journal for incremental transfers as a
//! server that ran all the time.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use chainfire_client::{KeyValue, WatchEvent};

use crate::store::{
    entries::{Entries, Entry},
    state::{Change, Source},
};

/// How long a change is held back until the other source has reached its revision. After that the change is
/// released anyway, because the other source may be silent for a long time.
const MAX_REORDER_DELAY: Duration = Duration::from_millis(50);

impl From<KeyValue> for Entry {
    fn from(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            mod_revision: kv.mod_revision,
        }
    }
}

impl From<WatchEvent> for Change {
    fn from(event: WatchEvent) -> Self {
        match event {
            WatchEvent::Put { kv, .. } => Self::Put(kv.into()),
            WatchEvent::Delete {
                key, mod_revision, ..
            } => Self::Delete { key, mod_revision },
        }
    }
}

/// Returns the revision at which the event happened.
pub(crate) fn revision(event: &WatchEvent) -> i64 {
    match event {
        WatchEvent::Put { kv, .. } => kv.mod_revision,
        WatchEvent::Delete { mod_revision, .. } => *mod_revision,
    }
}

/// Returns whether the listing of the event's source already reflects the event. `list_revisions` has the
/// revision of each source's listing, indexed by [`Source`].
pub(crate) fn is_in_listing(list_revisions: [i64; 2], event: &WatchEvent) -> bool {
    let list_revision = Source::of(event.key()).map(|source| list_revisions[source as usize]);
    list_revision.is_some_and(|list_revision| revision(event) <= list_revision)
}

/// Reconstructs the contents at revision `base` by reverting `changes` from the listed entries. The changes
/// of each source must be in revision order.
///
/// Returns `None` if the history is found to be incomplete or does not match the listing.
pub(crate) fn rewind(
    mut entries: Entries,
    list_revisions: [i64; 2],
    base: i64,
    changes: &[WatchEvent],
) -> Option<Entries> {
    for event in changes
        .iter()
        .rev()
        .filter(|event| is_in_listing(list_revisions, event))
    {
        // `revision_after` is the entry's revision after the event, and `None` if the event deleted it.
        let (revision_after, previous) = match event {
            WatchEvent::Put { kv, prev } => {
                let existed_before = kv.create_revision != kv.mod_revision;
                if existed_before && prev.is_none() {
                    return None;
                }
                (Some(kv.mod_revision), prev.as_ref())
            }
            WatchEvent::Delete { prev: None, .. } => return None,
            WatchEvent::Delete { prev, .. } => (None, prev.as_ref()),
        };
        // The entry being undone must be the one that this event left, or an event is missing.
        let replaced = entries.replace(event.key(), previous.cloned().map(Entry::from));
        if replaced.map(|entry| entry.mod_revision) != revision_after {
            return None;
        }
    }
    let is_fully_reverted = entries.iter().all(|entry| entry.mod_revision <= base);
    is_fully_reverted.then_some(entries)
}

/// Merges the changes of both sources into revision order.
#[derive(Debug, Default)]
pub(crate) struct ReorderBuffer {
    pending: BTreeMap<i64, Vec<Change>>,
    /// When the current wait began; `None` if no change is pending.
    waiting_since: Option<Instant>,
}

impl ReorderBuffer {
    pub(crate) fn push(&mut self, event: WatchEvent) {
        self.waiting_since.get_or_insert_with(Instant::now);
        let changes = self.pending.entry(revision(&event)).or_default();
        changes.push(event.into());
    }

    /// Returns the highest revision among the pending changes.
    pub(crate) fn newest_revision(&self) -> Option<i64> {
        self.pending.keys().next_back().copied()
    }

    /// Returns the time at which all pending changes are released, even if a source is still behind.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting_since.map(|since| since + MAX_REORDER_DELAY)
    }

    /// Removes the changes up to `synced_revision`, the revision that both sources have reached, or all
    /// changes if the deadline has passed. Returns the revision up to which changes are now released, and
    /// the changes in order.
    pub(crate) fn take(&mut self, synced_revision: i64, now: Instant) -> (i64, Vec<Change>) {
        let is_overdue = self.deadline().is_some_and(|deadline| deadline <= now);
        let until = match self.newest_revision() {
            Some(newest) if is_overdue => newest.max(synced_revision),
            _ => synced_revision,
        };
        let later = self.pending.split_off(&(until + 1));
        let ready = std::mem::replace(&mut self.pending, later);
        if !ready.is_empty() {
            // Changes were released, so the wait for the remaining ones starts anew.
            self.waiting_since = if self.pending.is_empty() { None } else { Some(now) };
        }
        (until, ready.into_values().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_value(key: &str, value: &str, create_revision: i64, mod_revision: i64) -> KeyValue {
        KeyValue {
            key: format!("{}{key}", Source::Names.prefix()).into(),
            value: value.to_owned().into(),
            create_revision,
            mod_revision,
            version: 1,
            lease: 0,
        }
    }

    fn entries(kvs: [KeyValue; 3]) -> Entries {
        kvs.into_iter().map(Entry::from).collect()
    }

    fn put(kv: KeyValue, prev: Option<KeyValue>) -> WatchEvent {
        WatchEvent::Put { kv, prev }
    }

    fn delete(prev: KeyValue, mod_revision: i64) -> WatchEvent {
        WatchEvent::Delete {
            key: prev.key.clone(),
            mod_revision,
            prev: Some(prev),
        }
    }

    #[test]
    fn rewind_reverts_changes_since_the_base_revision() {
        let unchanged = key_value("stays", "1", 3, 3);
        let old = key_value("moves", "1", 4, 4);
        let new = key_value("moves", "2", 4, 11);
        let deleted = key_value("gone", "1", 5, 5);
        let short_lived = key_value("brief", "1", 13, 13);
        let created = key_value("made", "1", 15, 15);
        let events = [
            put(new.clone(), Some(old.clone())),
            delete(deleted.clone(), 12),
            put(short_lived.clone(), None),
            delete(short_lived, 14),
            put(created.clone(), None),
            // This deletion is newer than the listing, so there is nothing to revert.
            delete(unchanged.clone(), 17),
        ];
        let current = entries([unchanged.clone(), new, created]);
        let expected = entries([unchanged, old, deleted]);
        let list_revisions = [16; 2];
        let base = 10;
        assert_eq!(
            rewind(current.clone(), list_revisions, base, &events),
            Some(expected)
        );
        // A missing put (index 0 or 4) is detected. A missing deletion (index 1) cannot be detected, because
        // it leaves no trace in the listing.
        for missing in [0, 1, 4] {
            let mut partial = events.to_vec();
            partial.remove(missing);
            let rewound = rewind(current.clone(), list_revisions, base, &partial);
            assert!(missing == 1 || rewound.is_none(), "{missing}");
        }
    }

    #[test]
    fn changes_wait_for_the_other_source_until_the_deadline() {
        let mut buffer = ReorderBuffer::default();
        let now = Instant::now();
        buffer.push(put(key_value("b", "", 12, 12), None));
        buffer.push(put(key_value("a", "", 11, 11), None));
        let revisions = |(until, changes): (i64, Vec<Change>)| {
            let revisions = changes.iter().map(Change::revision);
            (until, revisions.collect::<Vec<_>>())
        };
        // A change is released once both sources have reached its revision.
        assert_eq!(revisions(buffer.take(10, now)), (10, vec![]));
        assert_eq!(revisions(buffer.take(11, now)), (11, vec![11]));
        // After the deadline, revision 12 is released although a source is still at 11.
        assert_eq!(
            revisions(buffer.take(11, now + MAX_REORDER_DELAY * 2)),
            (12, vec![12])
        );
        assert_eq!(buffer.deadline(), None);
    }
}
