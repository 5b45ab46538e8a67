//! Decides which events may be deleted after a compaction.
//!
//! Compaction itself only advances the compacted revision. The storage layer later scans the events up to
//! that revision in order. Each event makes the version that it replaced obsolete, and a delete event is also
//! obsolete itself.
//!
//! ```text
//!   revisions     1 ........ from ........ compacted ........ newest
//!                 earlier scans │  this scan   │   retained
//! ```

use crate::{
    Event, EventKind, Point,
    planted::{self, Bug},
};

/// Returns the events that the event at `at` makes obsolete, given that all revisions before `compacted` are
/// unreadable. `at` must not be after `compacted`.
///
/// Every event at exactly `compacted` is retained, because a watcher may start there. That includes deletes,
/// and a put that the same revision overwrote, which nested transactions can do. The next scan therefore
/// starts with the events of `compacted` again.
pub fn superfluous(at: Point, event: &Event, compacted: i64) -> impl Iterator<Item = Point> {
    assert!(at.main <= compacted, "only what is compacted is reclaimed");
    let own = (event.kind == EventKind::Delete && at.main < compacted || planted::is(Bug::CompactsTooMuch))
        .then_some(at);
    let replaced = event.prev.filter(|prev| prev.main < compacted);
    replaced.into_iter().chain(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyValue;

    #[test]
    fn a_revision_that_changes_a_key_twice_is_kept_whole_while_a_watcher_may_begin_there() {
        let put = Point { main: 7, sub: 0 };
        let deletion = Event {
            kind: EventKind::Delete,
            kv: KeyValue::default(),
            prev: Some(put),
        };
        let gone = |compacted| superfluous(put.next(), &deletion, compacted).collect::<Vec<_>>();
        assert_eq!(gone(7), []);
        assert_eq!(gone(8), [put, put.next()]);
    }
}
