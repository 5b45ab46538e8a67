//! Delivers events to watchers.
//!
//! ```text
//!   storage (older)        EventRing: shared, bounded        now
//!  ──────────────────┬───────────────────────────────────────┤
//!        ^ a watcher that lags reads here │ ^ the others read here
//!
//!   ring ──> hub (one per member), which finds the affected watchers ── marks ──> Stream ──> responses
//! ```
//!
//! A watcher is a cursor into the history. It costs nothing while its keys do not change, and a slow watcher
//! does not delay the others. When its keys do change, the hub sends its [`Stream`] a [`Mark`]: the range of
//! revisions that the stream must read for the watcher. Lagging watchers read storage through one shared
//! [`History`], so that each reads only its own events.

mod history;
mod matcher;
mod ring;
mod segment;
mod stream;

pub use history::{EventLog, EventSummary, History, HistoryLimits};
pub use matcher::Matcher;
pub use ring::{Change, EventRing, KeySpan};
pub use segment::Segment;
pub use stream::{
    Bookmark, ChangeSource, CreateWatcher, Limits, Mark, NO_WATCHER, Page, PageQuery, PullOutcome, Response,
    ResponseKind, Stream, WatchEvent, WatcherRegistration,
};

use crate::{
    Event, EventKind, KeyRange,
    planted::{self, Bug},
};

/// Selects the events that a watcher receives.
#[derive(Debug, Clone)]
pub struct WatchFilter {
    pub keys: KeyRange,
    /// Leave out puts.
    pub no_put: bool,
    /// Leave out deletions.
    pub no_delete: bool,
}

impl WatchFilter {
    /// Creates a filter that accepts every event on `keys`.
    pub fn all(keys: KeyRange) -> WatchFilter {
        WatchFilter {
            keys,
            no_put: false,
            no_delete: false,
        }
    }

    /// Whether the event passes the filter.
    pub fn matches(&self, event: &Event) -> bool {
        self.accepts(event.kind) && self.keys.contains(&event.kv.key)
    }

    fn accepts(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete && !planted::is(Bug::DeleteEventDropped),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::KeyValue;

    fn event(key: &'static str, kind: EventKind) -> Event {
        Event {
            kind,
            kv: KeyValue {
                key: Bytes::from_static(key.as_bytes()),
                ..KeyValue::default()
            },
            prev: None,
        }
    }

    #[test]
    fn filter_matches_by_kind_and_key() {
        let keys = KeyRange::new(Bytes::from_static(b"a"), Bytes::from_static(b"b"));
        let filter = WatchFilter {
            no_put: true,
            ..WatchFilter::all(keys)
        };
        assert!(filter.matches(&event("a1", EventKind::Delete)));
        assert!(!filter.matches(&event("a1", EventKind::Put)));
        assert!(!filter.matches(&event("b", EventKind::Delete)));
    }
}
