//! Tests how lagging watchers read stored events, and counts the records that they read.

use std::{cell::Cell, collections::BTreeMap, convert::Infallible, ops::ControlFlow};

use bytes::Bytes;
use chainfire_core::{
    Event, EventKind, EventRevision, KeyRange, KeyValue,
    watch::{
        ChangeSource, CreateWatcher, EventLog, EventSummary, History, HistoryLimits, Limits, Page, PageQuery,
        PullOutcome, ResponseKind, Stream, WatchFilter,
    },
};
use proptest::prelude::*;

const LIMITS: HistoryLimits = HistoryLimits {
    index_bytes: 1 << 20,
    event_cache_bytes: 32 << 10,
    segment_events: 100,
    segment_read_bytes: 1 << 20,
};
const PAGE_EVENTS: usize = 32;
const PAGE_BYTES: usize = 1000;

/// A store whose ring is always empty.
struct Storage {
    events: BTreeMap<EventRevision, Event>,
    revision: i64,
    history: History,
    /// Number of events read, with their values.
    reads: Cell<usize>,
}

impl Storage {
    fn new(limits: HistoryLimits) -> Storage {
        Storage {
            events: BTreeMap::new(),
            revision: 1,
            history: History::new(limits),
            reads: Cell::new(0),
        }
    }

    /// Writes one revision.
    fn write(&mut self, changes: impl IntoIterator<Item = (String, EventKind)>) {
        self.revision += 1;
        let main = self.revision;
        for (sub, (key, kind)) in (0..).zip(changes) {
            let kv = KeyValue {
                key: key.into(),
                mod_revision: main,
                ..KeyValue::default()
            };
            self.events
                .insert(EventRevision { main, sub }, Event { kind, kv, prev: None });
        }
    }

    fn put_each(&mut self, keys: impl Iterator<Item = String>) {
        for key in keys {
            self.write([(key, EventKind::Put)]);
        }
    }

    /// Lets the watchers catch up in turns, and checks their responses. Returns the number of events read.
    fn catch_up(&self, watchers: &[CreateWatcher]) -> usize {
        let limits = Limits {
            watchers: watchers.len(),
            page_bytes: PAGE_BYTES,
        };
        let mut stream = Stream::new(limits, self.revision);
        for watcher in watchers {
            let registration = stream.create(watcher.clone(), self.revision, Ok(())).unwrap();
            stream.confirm_registration(registration.watch_id, self.revision);
        }
        let mut batches = vec![Vec::new(); watchers.len()];
        loop {
            let response = match stream.pull(self).unwrap() {
                PullOutcome::Response(response) => Some(response),
                PullOutcome::Again => None,
                PullOutcome::Idle if stream.needs_storage() => stream.pull_stored(self).unwrap(),
                PullOutcome::Idle => break,
            };
            if let Some(response) = response
                && let ResponseKind::Events { events, fragment } = response.kind
            {
                batches[usize::try_from(response.watch_id).unwrap()].push((events, fragment));
            }
        }
        for (watcher, batches) in watchers.iter().zip(batches) {
            let mut expected = self
                .events
                .values()
                .filter(|event| {
                    event.kv.mod_revision >= watcher.start_revision && watcher.filter.matches(event)
                })
                .peekable();
            for (events, fragment) in batches {
                for delivered in &events {
                    assert_eq!(Some(&delivered.event), expected.next());
                }
                let last_revision = events.last().unwrap().event.kv.mod_revision;
                let is_split = expected
                    .peek()
                    .is_some_and(|next| next.kv.mod_revision == last_revision);
                assert_eq!(fragment, is_split);
                assert!(watcher.fragment || !is_split);
            }
            assert_eq!(expected.next(), None);
        }
        self.reads.take()
    }
}

impl EventLog for Storage {
    type Error = Infallible;

    fn event(&self, position: EventRevision) -> Result<Option<Event>, Infallible> {
        self.reads.set(self.reads.get() + 1);
        Ok(self.events.get(&position).cloned())
    }

    fn visit_events(
        &self,
        from: EventRevision,
        visit: &mut dyn FnMut(EventRevision, Event) -> ControlFlow<()>,
    ) -> Result<(), Infallible> {
        let _ = self.events.range(from..).try_for_each(|(position, event)| {
            self.reads.set(self.reads.get() + 1);
            visit(*position, event.clone())
        });
        Ok(())
    }

    fn visit_key(
        &self,
        key: &[u8],
        from: EventRevision,
        visit: &mut dyn FnMut(EventSummary) -> ControlFlow<()>,
    ) -> Result<(), Infallible> {
        let mut versions = self.events.range(from..).filter(|(_, event)| event.kv.key == key);
        let _ = versions
            .try_for_each(|(position, event)| visit(EventSummary::new(*position, event.kind, key.len())));
        Ok(())
    }
}

impl ChangeSource for Storage {
    type Error = Infallible;

    fn compacted(&self) -> i64 {
        -1
    }

    fn recent(&self, _from: i64, _until: i64) -> Option<Page> {
        None
    }

    fn stored(&self, query: &PageQuery<'_>) -> Result<Option<Page>, Infallible> {
        self.history.page(self, query, PAGE_EVENTS).map(Some)
    }

    fn prev_kv(&self, _event: &Event) -> Result<Option<KeyValue>, Infallible> {
        Ok(None)
    }
}

fn watcher(keys: KeyRange) -> CreateWatcher {
    CreateWatcher {
        watch_id: 0,
        filter: WatchFilter::all(keys),
        start_revision: 2,
        prev_kv: false,
        fragment: false,
        progress_notify: false,
    }
}

fn directory(name: &str) -> KeyRange {
    KeyRange::new(format!("{name}/").into(), format!("{name}0").into())
}

/// Returns 2000 events under `busy/`, followed by one event in each of the directories `0/` to `49/`.
fn busy_history() -> Storage {
    let mut storage = Storage::new(LIMITS);
    storage.put_each((0..2000).map(|number| format!("busy/{number}")));
    storage.put_each((0..50).map(|number| format!("{number}/key")));
    storage
}

#[test]
fn watchers_of_single_keys_read_only_their_events() {
    let watchers = (0..50).map(|number| watcher(KeyRange::single(format!("{number}/key").into())));
    assert_eq!(busy_history().catch_up(&Vec::from_iter(watchers)), 50);
}

#[test]
fn watchers_of_ranges_share_one_pass_whenever_they_arrive() {
    let watchers = Vec::from_iter((0..50).map(|number| watcher(directory(&number.to_string()))));
    let together = busy_history().catch_up(&watchers);
    assert!(together < 2200, "{together}");

    let storage = busy_history();
    let one_by_one: usize = watchers.chunks(1).map(|one| storage.catch_up(one)).sum();
    assert_eq!(one_by_one, together);
}

#[test]
fn watchers_of_one_busy_range_share_its_events() {
    // One pass builds the index, and one reads the events.
    let reads = busy_history().catch_up(&vec![watcher(directory("busy")); 20]);
    assert!(reads < 4200, "{reads}");
}

#[test]
fn fragments_do_not_read_their_revision_again_even_if_it_exceeds_the_caches() {
    let mut storage = Storage::new(HistoryLimits {
        index_bytes: 16 << 10,
        ..LIMITS
    });
    storage.write((0..2000).map(|number| (format!("old/{number}"), EventKind::Delete)));
    let reads = storage.catch_up(&[CreateWatcher {
        fragment: true,
        ..watcher(directory("old"))
    }]);
    assert!(reads < 4200, "{reads}");
}

#[test]
fn the_caches_are_released_only_when_unused() {
    let storage = busy_history();
    let watchers = [watcher(directory("7"))];
    let cold_reads = storage.catch_up(&watchers);
    storage.history.release_if_unused();
    assert_eq!(storage.catch_up(&watchers), 0);
    storage.history.release_if_unused();
    storage.history.release_if_unused();
    assert_eq!(storage.catch_up(&watchers), cold_reads);
}

fn arb_watcher() -> impl Strategy<Value = CreateWatcher> {
    let key = |number: u8| Bytes::from(number.to_string());
    (0..4_u8, 0..4_u8, 1..12_i64, any::<[bool; 2]>()).prop_map(
        move |(first, count, start_revision, [fragment, no_put])| {
            let keys = match count {
                0 => KeyRange::single(key(first)),
                _ => KeyRange::new(key(first), key(first + count)),
            };
            let mut watcher = watcher(keys);
            watcher.start_revision = start_revision;
            watcher.fragment = fragment;
            watcher.filter.no_put = no_put;
            watcher
        },
    )
}

proptest! {
    #[test]
    fn small_caches_and_segments_lose_and_repeat_no_event(
        revisions in prop::collection::vec(prop::collection::vec((0..4_u8, any::<bool>()), 1..90), 1..10),
        watchers in prop::collection::vec(arb_watcher(), 1..5),
        segment_events in 1..40_usize,
    ) {
        let mut storage = Storage::new(HistoryLimits {
            index_bytes: 4 << 10,
            event_cache_bytes: 4 << 10,
            segment_events,
            ..LIMITS
        });
        for changes in revisions {
            storage.write(changes.into_iter().map(|(key, is_put)| {
                (key.to_string(), if is_put { EventKind::Put } else { EventKind::Delete })
            }));
        }
        storage.catch_up(&watchers);
    }
}
