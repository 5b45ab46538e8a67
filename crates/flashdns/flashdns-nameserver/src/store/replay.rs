//! Orders changes by revision and reconstructs the state before them. No I/O.
//!
//! Chainfire keeps an hour of history. Reverting those changes from the current contents gives the contents of an hour ago.
//! Replaying them in order then gives a new server the same journal as one that ran all the time.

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
const HOLD: Duration = Duration::from_millis(50);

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

/// Returns whether the listing of the event's source already reflects the event. `listed` has the revision of
/// each source's listing.
pub(crate) fn is_listed(listed: [i64; 2], event: &WatchEvent) -> bool {
    let at = Source::of(event.key()).map(|source| listed[source as usize]);
    at.is_some_and(|at| revision(event) <= at)
}

/// Reconstructs the contents at revision `base` by reverting `changes` from the listed entries. The changes
/// of each source must be in revision order.
///
/// Returns `None` if the history is found to be incomplete or does not match the listing.
pub(crate) fn rewind(
    mut held: Entries,
    listed: [i64; 2],
    base: i64,
    changes: &[WatchEvent],
) -> Option<Entries> {
    for event in changes.iter().rev().filter(|event| is_listed(listed, event)) {
        let (after, before) = match event {
            WatchEvent::Put { kv, prev } => {
                if prev.is_none() && kv.create_revision != kv.mod_revision {
                    return None;
                }
                (Some(kv.mod_revision), prev.as_ref())
            }
            WatchEvent::Delete { prev, .. } => (None, Some(prev.as_ref()?)),
        };
        let found = held.replace(event.key(), before.cloned().map(Entry::from));
        if found.map(|entry| entry.mod_revision) != after {
            return None;
        }
    }
    let is_all = held.iter().all(|entry| entry.mod_revision <= base);
    is_all.then_some(held)
}

/// Merges the changes of both sources into revision order.
#[derive(Debug, Default)]
pub(crate) struct Order {
    waiting: BTreeMap<i64, Vec<Change>>,
    /// When the current wait began; `None` if no change is pending.
    since: Option<Instant>,
}

impl Order {
    pub(crate) fn push(&mut self, event: WatchEvent) {
        self.since = self.since.or_else(|| Some(Instant::now()));
        let same = self.waiting.entry(revision(&event)).or_default();
        same.push(event.into());
    }

    /// Returns the highest revision among the pending changes.
    pub(crate) fn newest(&self) -> Option<i64> {
        self.waiting.keys().next_back().copied()
    }

    /// Returns the time at which all pending changes are released, even if a source is still behind.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.since.map(|since| since + HOLD)
    }

    /// Removes the changes up to `known`, the revision that both sources have reached, or all changes if the
    /// deadline has passed. Returns the revision up to which changes are now released, and the changes in
    /// order.
    pub(crate) fn take(&mut self, known: i64, now: Instant) -> (i64, Vec<Change>) {
        let is_late = self.deadline().is_some_and(|deadline| deadline <= now);
        let newest = self.newest().filter(|_| is_late);
        let until = newest.map_or(known, |newest| newest.max(known));
        let later = self.waiting.split_off(&(until + 1));
        let ready = std::mem::replace(&mut self.waiting, later);
        if !ready.is_empty() {
            self.since = self.newest().map(|_| now);
        }
        (until, ready.into_values().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, value: &str, create_revision: i64, mod_revision: i64) -> KeyValue {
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
    fn what_was_is_what_is_without_the_changes_since() {
        let stays = pair("stays", "1", 3, 3);
        let old = pair("moves", "1", 4, 4);
        let new = pair("moves", "2", 4, 11);
        let gone = pair("gone", "1", 5, 5);
        let brief = pair("brief", "1", 13, 13);
        let made = pair("made", "1", 15, 15);
        let events = [
            put(new.clone(), Some(old.clone())),
            delete(gone.clone(), 12),
            put(brief.clone(), None),
            delete(brief, 14),
            put(made.clone(), None),
            // This deletion is newer than the listing, so there is nothing to revert.
            delete(stays.clone(), 17),
        ];
        let now = entries([stays.clone(), new, made]);
        let wanted = entries([stays, old, gone]);
        assert_eq!(rewind(now.clone(), [16; 2], 10, &events), Some(wanted));
        // A missing put is detected. A missing deletion (index 1) leaves no trace in the listing, so it is
        // not.
        for missing in [0, 1, 4] {
            let mut some = events.to_vec();
            some.remove(missing);
            let told = rewind(now.clone(), [16; 2], 10, &some);
            assert!(missing == 1 || told.is_none(), "{missing}");
        }
    }

    #[test]
    fn changes_wait_for_the_other_source_and_not_for_ever() {
        let mut order = Order::default();
        let now = Instant::now();
        order.push(put(pair("b", "", 12, 12), None));
        order.push(put(pair("a", "", 11, 11), None));
        let revisions = |(until, changes): (i64, Vec<Change>)| {
            let revisions = changes.iter().map(Change::revision);
            (until, revisions.collect::<Vec<_>>())
        };
        assert_eq!(revisions(order.take(10, now)), (10, vec![]));
        assert_eq!(revisions(order.take(11, now)), (11, vec![11]));
        assert_eq!(revisions(order.take(11, now + HOLD * 2)), (12, vec![12]));
        assert_eq!(order.deadline(), None);
    }
}
