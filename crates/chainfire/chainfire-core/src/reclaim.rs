//! What compaction lets go. It only moves a mark; whoever keeps the events walks those up to the mark in order, and
//! each one says by itself what it made superfluous: the version that it replaced, and, if it is a deletion, itself.
//!
//! ```text
//!   revisions     1 ........ from ........ compacted ........ newest
//!                 walked before │  walked now  │   kept whole
//! ```

use crate::{
    Event, EventKind, Point,
    planted::{self, Bug},
};

/// The points that nobody can see any more because of the event at `at`, once everything before `compacted` is
/// forgotten. `at` must not lie after `compacted`.
///
/// Every event made exactly at `compacted` stays, since a watcher may begin there: a deletion, and also a put that the same
/// revision undid (nested transactions can do that). The next walk begins with the events of `compacted` again.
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
