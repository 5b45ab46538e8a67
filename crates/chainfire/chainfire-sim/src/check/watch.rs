//! Checks each watcher's responses against the events of the reference model, on which the log was replayed.
//!
//! A watcher must receive exactly the events that match its keys and filters: in order, once each, and from
//! its start revision on. A revision may be split over several responses (*fragments*) only on request. A
//! progress notification must not overtake an event. Each event must carry the correct previous pair, and
//! must mark the creation of a key as such.
//!
//! A parameter `arrived_at` is the time at which the client received the response.

use chainfire_client::wire::mvccpb::{Event as PbEvent, KeyValue as PbKeyValue, event::EventType};
use chainfire_core::watch::{Response, ResponseKind, WatchEvent};
use chainfire_core::{EventKind, KeyValue};
use testkit::sim::Mode;

use crate::model::in_range;
use crate::records::{WatchSpec, Watcher};
use crate::replay::Replay;

pub(super) fn check(watchers: &[Watcher], replay: &Replay, mode: Mode) -> Result<(), String> {
    for (number, watcher) in watchers.iter().enumerate() {
        // In safety mode, the run ends with all members healthy and caught up. A watcher that is still open
        // must then have received every event.
        let must_be_complete = watcher.open && mode == Mode::Safety;
        check_watcher(watcher, replay, must_be_complete).map_err(|reason| {
            format!(
                "watcher {number} on session {} at node {} from {} ({:?}): {reason}",
                watcher.session, watcher.node, watcher.start_revision, watcher.spec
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

fn matches_watch(spec: &WatchSpec, event: &PbEvent) -> bool {
    let key = event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
    let is_filtered_out = match event.r#type() {
        EventType::Put => spec.no_put,
        EventType::Delete => spec.no_delete,
    };
    !is_filtered_out && in_range(&key, &spec.key, &spec.range_end)
}

/// Returns the model's events from `start_revision` on that match the watch.
fn expected_events<'a>(spec: &WatchSpec, replay: &'a Replay, start_revision: i64) -> Vec<ExpectedEvent<'a>> {
    let mut expected = Vec::new();
    for (revision, events) in replay.model.events(start_revision) {
        let matching: Vec<&PbEvent> = events.iter().filter(|event| matches_watch(spec, event)).collect();
        let count = matching.len();
        for (position, event) in matching.into_iter().enumerate() {
            expected.push(ExpectedEvent {
                revision,
                event,
                ends_revision: position + 1 == count,
            });
        }
    }
    expected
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
    start_revision: i64,
    is_canceled: bool,
}

/// Checks one watcher's responses. If `must_be_complete` is set, no event may be outstanding.
fn check_watcher(watcher: &Watcher, replay: &Replay, must_be_complete: bool) -> Result<(), String> {
    // The first response must confirm the watcher's creation.
    let Some(((_, creation), later_responses)) = watcher.responses.split_first() else {
        if must_be_complete {
            return Err("it was never created".to_owned());
        }
        return Ok(());
    };
    if creation.kind != ResponseKind::Created {
        return Err(format!("{:?} came before its creation", creation.kind));
    }

    // Without a start revision, the watcher begins after its creation.
    let start_revision = if watcher.start_revision == 0 {
        creation.revision + 1
    } else {
        watcher.start_revision
    };
    let mut checker = WatchChecker {
        spec: &watcher.spec,
        replay,
        expected: expected_events(&watcher.spec, replay, start_revision),
        received_count: 0,
        in_fragment: false,
        start_revision,
        is_canceled: false,
    };
    for (arrived_at, response) in later_responses {
        if response.kind == ResponseKind::Created {
            return Err("it was created twice".to_owned());
        }
        checker.check_response(*arrived_at, response)?;
    }

    if must_be_complete && !checker.is_canceled {
        checker.check_all_received()?;
    }
    Ok(())
}

impl WatchChecker<'_> {
    fn last_received(&self) -> Option<&ExpectedEvent<'_>> {
        self.expected.get(self.received_count.checked_sub(1)?)
    }

    fn check_response(&mut self, arrived_at: u64, response: &Response) -> Result<(), String> {
        if self.is_canceled {
            return Err(format!("{response:?} came after its cancellation"));
        }
        match &response.kind {
            ResponseKind::Events { events, fragment } => {
                self.check_events(arrived_at, response.revision, events, *fragment)
            }
            ResponseKind::Progress => self.check_progress(response.revision),
            ResponseKind::Canceled { compact_revision, .. } => {
                self.is_canceled = true;
                self.check_cancellation(arrived_at, *compact_revision)
            }
            // The caller has already rejected a second `Created`.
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
        arrived_at: u64,
        header_revision: i64,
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
            if expected_event.revision > header_revision {
                return Err(format!(
                    "the header has revision {header_revision}, but an event has {}",
                    expected_event.revision
                ));
            }
            check_event(event, expected_event.event).map_err(|reason| {
                format!(
                    "{reason}: received {event:?}, expected {:?}",
                    expected_event.event
                )
            })?;
            self.check_prev_kv(arrived_at, event, expected_event)?;
            self.received_count += 1;
        }
        let should_be_fragment = self.last_received().is_some_and(|event| !event.ends_revision);
        if fragment != should_be_fragment {
            return Err("the fragment flag does not match the revision boundary".to_owned());
        }
        self.in_fragment = fragment;
        Ok(())
    }

    /// Checks an event's previous pair. It must be present if it was requested and has not been compacted.
    fn check_prev_kv(
        &self,
        arrived_at: u64,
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
        let is_correct = match (&actual.prev, expected_prev) {
            (None, None) => true,
            (Some(_), None) => false,
            (Some(actual_prev), Some(expected_prev)) => {
                self.spec.prev_kv && pairs_equal(actual_prev, expected_prev)
            }
            (None, Some(_)) => {
                let prev_is_compacted =
                    self.replay.compact_revision_at(arrived_at) >= expected_event.revision;
                !self.spec.prev_kv || prev_is_compacted
            }
        };
        if !is_correct {
            return Err(format!(
                "the pair before revision {} was {expected_prev:?}, but the watcher received {:?}",
                expected_event.revision, actual.prev
            ));
        }
        Ok(())
    }

    /// Checks that every event up to the revision of a progress notification has been received.
    fn check_progress(&self, revision: i64) -> Result<(), String> {
        if self.in_fragment {
            return Err("progress was reported in the middle of a revision".to_owned());
        }
        if let Some(next_event) = self.expected.get(self.received_count)
            && (self.start_revision..=revision).contains(&next_event.revision)
        {
            return Err(format!(
                "progress {revision} overtook the event of revision {}",
                next_event.revision
            ));
        }
        Ok(())
    }

    /// Checks that compaction cancels a watcher only if the next revision that it needs has been compacted.
    fn check_cancellation(&self, arrived_at: u64, compact_revision: i64) -> Result<(), String> {
        // Without a compaction revision, the cancellation has another cause, such as the client's request.
        if compact_revision == 0 {
            return Ok(());
        }
        if compact_revision > self.replay.compact_revision_at(arrived_at) {
            return Err(format!("nothing was ever compacted at {compact_revision}"));
        }
        let next_needed = match self.last_received() {
            Some(event) => event.revision + 1,
            None => self.start_revision,
        };
        if next_needed >= compact_revision {
            return Err(format!(
                "it was cancelled, but {next_needed} is readable after {compact_revision}"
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
    let is_first_version = kv.version == 1;
    let is_created_now = kv.create_revision == kv.mod_revision;
    if kind == EventType::Put && is_first_version != is_created_now {
        return Err("the version and the create revision disagree on whether the key is new");
    }
    match &expected_event.kv {
        Some(expected_kv) if kind == expected_event.r#type() && pairs_equal(kv, expected_kv) => Ok(()),
        _ => Err("a different event was expected"),
    }
}
