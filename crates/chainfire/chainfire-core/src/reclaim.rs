//! Decides which events may be deleted after a compaction.
//!
//! Compaction itself only advances the compacted revision. The storage layer later scans the events up to
//! that revision in order. Each event makes the version that it replaced obsolete, and a delete event is also
//! obsolete itself.
//!
//! ```text
//!   revisions     1 ........ previously compacted ........ compacted ........ newest
//!                    earlier scans       │      this scan      │   retained
//! ```
//!
//! An [`EventRevision`] locates an event: `main` is its revision, and `sub` its position in that revision.

use crate::{
    Event, EventKind, EventRevision,
    planted::{self, Bug},
};

/// Returns the events that the event at `at` makes obsolete, given that all revisions before `compacted` are
/// unreadable. `at` must not be after `compacted`.
///
/// Every event of the revision `compacted` itself is retained, because a watcher may start there. That
/// includes deletes. It also includes a put that was overwritten within that revision, which nested
/// transactions can do. The next scan therefore starts with the events of `compacted` again.
pub fn obsolete_events(
    at: EventRevision,
    event: &Event,
    compacted: i64,
) -> impl Iterator<Item = EventRevision> {
    assert!(at.main <= compacted, "only what is compacted is reclaimed");
    let is_old_tombstone = event.kind == EventKind::Delete && at.main < compacted;
    // The planted bug, which only test builds can enable, reclaims every scanned event.
    let obsolete_tombstone = if is_old_tombstone || planted::is(Bug::CompactsTooMuch) {
        Some(at)
    } else {
        None
    };
    let obsolete_previous_version = event.prev.filter(|prev| prev.main < compacted);
    obsolete_previous_version.into_iter().chain(obsolete_tombstone)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyValue;

    #[test]
    fn all_events_of_the_compacted_revision_are_retained() {
        // Revision 7 puts a key and then deletes it.
        let put = EventRevision { main: 7, sub: 0 };
        let deletion = Event {
            kind: EventKind::Delete,
            kv: KeyValue::default(),
            prev: Some(put),
        };
        let obsolete = |compacted| obsolete_events(put.next(), &deletion, compacted).collect::<Vec<_>>();
        assert_eq!(obsolete(7), []);
        assert_eq!(obsolete(8), [put, put.next()]);
    }
}
