//! Checks the nine properties of watches. Event delivery must be ordered, unique, atomic, reliable,
//! resumable, bookmarkable and filtered. Events must also carry the correct previous pair, and mark key
//! creations as such.
//!
//! *Bookmarkable* means that a progress notification never overtakes an event.

use chainfire_client::wire::mvccpb::{Event as PbEvent, KeyValue as PbKeyValue, event::EventType};
use chainfire_core::watch::{Response, ResponseKind, WatchEvent};
use chainfire_core::{EventKind, KeyValue};
use testkit::sim::Mode;

use crate::model::in_range;
use crate::records::{WatchSpec, Watcher};
use crate::replay::Replay;

pub(super) fn check(watchers: &[Watcher], replay: &Replay, mode: Mode) -> Result<(), String> {
    for (number, watcher) in watchers.iter().enumerate() {
        // In safety mode all faults have ended, so a watcher that is still open must have received every
        // event.
        let complete = watcher.open && mode == Mode::Safety;
        check_watcher(watcher, replay, complete).map_err(|reason| {
            format!(
                "watcher {number} on session {} at node {} from {} ({:?}): {reason}",
                watcher.session, watcher.node, watcher.start, watcher.spec
            )
        })?;
    }
    Ok(())
}

/// An event that a watcher should receive.
struct ExpectedEvent<'a> {
    revision: i64,
    event: &'a PbEvent,
    /// Whether this is the last matching event of its revision.
    ends_revision: bool,
}

/// Returns the model's events from revision `start` on that match the watch.
fn expected_events<'a>(spec: &'a WatchSpec, replay: &'a Replay, start: i64) -> Vec<ExpectedEvent<'a>> {
    let mut selected: Vec<ExpectedEvent<'_>> = Vec::new();
    for (revision, events) in replay.model.events(start) {
        let matching = events.iter().filter(|event| {
            let key = event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
            let is_filtered_out = match event.r#type() {
                EventType::Put => spec.no_put,
                EventType::Delete => spec.no_delete,
            };
            !is_filtered_out && in_range(&key, &spec.key, &spec.range_end)
        });
        let previous_len = selected.len();
        selected.extend(matching.map(|event| ExpectedEvent {
            revision,
            event,
            ends_revision: false,
        }));
        if selected.len() > previous_len
            && let Some(last) = selected.last_mut()
        {
            last.ends_revision = true;
        }
    }
    selected
}

/// Checks the responses of one watcher, in order, against the events that it should receive.
struct WatchChecker<'a> {
    spec: &'a WatchSpec,
    replay: &'a Replay,
    expected: Vec<ExpectedEvent<'a>>,
    /// Number of expected events that have been received so far.
    received_count: usize,
    /// Whether the last response ended in the middle of a revision.
    in_fragment: bool,
    start: i64,
    is_canceled: bool,
}

/// Checks one watcher's responses. If `complete` is set, no event may be outstanding.
fn check_watcher(watcher: &Watcher, replay: &Replay, complete: bool) -> Result<(), String> {
    let mut checker: Option<WatchChecker<'_>> = None;
    for (at, response) in &watcher.responses {
        match (&mut checker, &response.kind) {
            (None, ResponseKind::Created) => {
                // Without a start revision, the watcher begins after its creation.
                let start = if watcher.start == 0 {
                    response.revision + 1
                } else {
                    watcher.start
                };
                checker = Some(WatchChecker {
                    spec: &watcher.spec,
                    replay,
                    expected: expected_events(&watcher.spec, replay, start),
                    received_count: 0,
                    in_fragment: false,
                    start,
                    is_canceled: false,
                });
            }
            (None, kind) => return Err(format!("{kind:?} came before its creation")),
            (Some(_), ResponseKind::Created) => return Err("it was created twice".to_owned()),
            (Some(checker), _) => checker.check_response(*at, response)?,
        }
    }
    match checker {
        Some(checker) if complete && !checker.is_canceled => checker.check_all_received(),
        None if complete => Err("it was never created".to_owned()),
        _ => Ok(()),
    }
}

impl WatchChecker<'_> {
    fn check_response(&mut self, at: u64, response: &Response) -> Result<(), String> {
        if self.is_canceled {
            return Err(format!("{response:?} came after its cancellation"));
        }
        match &response.kind {
            ResponseKind::Events { events, fragment } => {
                self.check_events(at, response.revision, events, *fragment)
            }
            ResponseKind::Progress => self.check_progress(response.revision),
            ResponseKind::Canceled { compact_revision, .. } => {
                self.is_canceled = true;
                self.check_cancellation(at, *compact_revision)
            }
            ResponseKind::Created | ResponseKind::Refused { .. } => {
                Err("it was refused after its creation".to_owned())
            }
        }
    }

    /// Checks that `events` are exactly the next expected ones, which proves that delivery is ordered,
    /// unique, reliable and filtered. Also checks that a revision is split only in responses that are marked
    /// as fragments.
    fn check_events(
        &mut self,
        at: u64,
        revision: i64,
        events: &[WatchEvent],
        fragment: bool,
    ) -> Result<(), String> {
        if events.is_empty() {
            return Err("it received an empty list of events".to_owned());
        }
        if fragment && !self.spec.fragment {
            return Err("it received a fragment but did not request fragments".to_owned());
        }
        for event in events {
            let expected_event = self
                .expected
                .get(self.received_count)
                .ok_or_else(|| format!("{event:?} never happened"))?;
            if expected_event.revision > revision {
                return Err(format!(
                    "the header has revision {revision}, but an event has {}",
                    expected_event.revision
                ));
            }
            check_event(event, expected_event.event).map_err(|reason| {
                format!(
                    "{reason}: received {event:?}, expected {:?}",
                    expected_event.event
                )
            })?;
            self.check_prev_kv(at, event, expected_event)?;
            self.received_count += 1;
        }
        let revision_is_complete = self
            .received_count
            .checked_sub(1)
            .and_then(|last| self.expected.get(last))
            .is_none_or(|expected_event| expected_event.ends_revision);
        let should_be_fragment = !revision_is_complete;
        if fragment != should_be_fragment {
            return Err("the fragment flag does not match the revision boundary".to_owned());
        }
        self.in_fragment = fragment;
        Ok(())
    }

    /// Checks an event's previous pair. It must be present if it was requested and has not been compacted.
    fn check_prev_kv(
        &self,
        at: u64,
        actual: &WatchEvent,
        expected_event: &ExpectedEvent<'_>,
    ) -> Result<(), String> {
        let kv = expected_event.event.kv.clone().unwrap_or_default();
        let created = expected_event.event.r#type() == EventType::Put && kv.version == 1;
        // As in etcd, this is the pair before the whole revision, even if the revision changes the key twice.
        let expected_prev = if created {
            None
        } else {
            self.replay.model.pair_at(&kv.key, expected_event.revision - 1)
        };
        match (&actual.prev, expected_prev) {
            (None, None) => Ok(()),
            (Some(actual), Some(expected_prev))
                if self.spec.prev_kv && pairs_equal(actual, expected_prev) =>
            {
                Ok(())
            }
            (None, Some(_))
                if !self.spec.prev_kv || self.replay.compacted_at(at) >= expected_event.revision =>
            {
                Ok(())
            }
            (actual, expected_prev) => Err(format!(
                "the pair before revision {} was {expected_prev:?}, but the watcher received {actual:?}",
                expected_event.revision
            )),
        }
    }

    /// Checks that every event up to the revision of a progress notification has been received.
    fn check_progress(&self, revision: i64) -> Result<(), String> {
        if self.in_fragment {
            return Err("progress was reported in the middle of a revision".to_owned());
        }
        match self.expected.get(self.received_count) {
            Some(expected_event)
                if expected_event.revision <= revision && expected_event.revision >= self.start =>
            {
                Err(format!(
                    "progress {revision} overtook the event of revision {}",
                    expected_event.revision
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that compaction cancels a watcher only if the next revision that it needs has been compacted.
    fn check_cancellation(&self, at: u64, compact_revision: i64) -> Result<(), String> {
        // The cancellation has another cause.
        if compact_revision == 0 {
            return Ok(());
        }
        if compact_revision > self.replay.compacted_at(at) {
            return Err(format!("nothing was ever compacted at {compact_revision}"));
        }
        let last = self
            .received_count
            .checked_sub(1)
            .and_then(|last| self.expected.get(last));
        let next = last.map_or(self.start, |last| last.revision + 1);
        if next >= compact_revision {
            return Err(format!(
                "it was cancelled, but {next} is readable after {compact_revision}"
            ));
        }
        Ok(())
    }

    fn check_all_received(&self) -> Result<(), String> {
        match self.expected.get(self.received_count) {
            None => Ok(()),
            Some(expected_event) => Err(format!(
                "it never received {:?} at revision {}",
                expected_event.event, expected_event.revision
            )),
        }
    }
}

fn pairs_equal(actual: &KeyValue, expected_kv: &PbKeyValue) -> bool {
    actual.key == expected_kv.key
        && actual.value == expected_kv.value
        && actual.create_revision == expected_kv.create_revision
        && actual.mod_revision == expected_kv.mod_revision
        && actual.version == expected_kv.version
        && actual.lease == expected_kv.lease
}

fn check_event(actual: &WatchEvent, expected_event: &PbEvent) -> Result<(), &'static str> {
    let kv = &actual.event.kv;
    let kind = match actual.event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    if kind == EventType::Put && (kv.version == 1) != (kv.create_revision == kv.mod_revision) {
        return Err("the version and the create revision disagree on whether the key is new");
    }
    match &expected_event.kv {
        Some(expected_kv) if kind == expected_event.r#type() && pairs_equal(kv, expected_kv) => Ok(()),
        _ => Err("a different event was expected"),
    }
}
