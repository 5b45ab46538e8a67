//! Script-driven tests of watch streams. Each test has a script, followed by the responses that the client
//! should receive. The script commands are:
//!
//! ```text
//!   put K[=V] .. | del K ..         write these changes as one revision
//!   hub                             mark and publish all new revisions
//!   ring R                          keep only revisions from R on in the in-memory ring buffer
//!   compact R                       compact the history before R
//!   watch ID K[..END] [from=R] [prev] [fragment] [notify] [noput] [nodelete] [denied]
//!   cancel ID                       cancel a watcher
//!   progress                        request a progress notification
//!   tick                            end a progress interval
//!   recheck PREFIX                  restrict the client to reading PREFIX
//!   pull                            collect all responses that need no storage
//!   pull_stored                     read one page from storage
//! ```
//!
//! An empty history is at revision 1, so the first write creates revision 2. A put's default value is `v`.
//! The *hub* is the part of a member that tells a stream which watchers have new events. It does so by
//! *marking* their revisions.
//!
//! The expected output has one response per line, as `WATCHER at REVISION: CONTENT`:
//!
//! ```text
//!   -1 at ...                       a response for the whole stream, not for one watcher
//!   a=1@2                           a put of `a` at revision 2
//!   -a@4                            a delete of `a` at revision 4
//!   (was 1@2)                       the previous value and its revision
//!   ..                              another fragment of this revision follows
//!   canceled: REASON R              R is the compacted revision, or 0 if compaction is not the reason
//!   --                              the end of the output of one pull
//! ```

use std::{collections::BTreeMap, convert::Infallible};

use bytes::Bytes;
use chainfire_core::{
    Event, EventKind, KeyRange, KeyValue, OpError,
    watch::{
        Change, ChangeSource, CreateWatcher, Limits, Mark, NO_WATCHER, Page, PageQuery, PullOutcome,
        Response, ResponseKind, Stream, WatchEvent, WatchFilter,
    },
};
use expect_test::{Expect, expect};
use proptest::prelude::*;

/// Number of changes in a full page.
const PAGE_CHANGES: usize = 2;
/// The revision of a history without changes.
const INITIAL_REVISION: i64 = 1;

/// A simulated store, from which the stream reads its changes.
#[derive(Default)]
struct History {
    changes: Vec<Change>,
    oldest_in_memory: i64,
    compacted: i64,
}

impl History {
    fn page(&self, from: i64, until: i64) -> Page {
        let in_range = self
            .changes
            .iter()
            .filter(|change| (from..=until).contains(&change.revision));
        let changes: Vec<Change> = in_range.take(PAGE_CHANGES).cloned().collect();
        let is_full = changes.len() == PAGE_CHANGES;
        let through = match changes.last() {
            Some(last) if is_full => last.revision,
            _ => until,
        };
        Page::new(changes, through)
    }

    fn revision(&self) -> i64 {
        self.changes
            .last()
            .map_or(INITIAL_REVISION, |change| change.revision)
    }

    fn value_at(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        let events = self
            .changes
            .iter()
            .filter(|change| change.revision <= revision)
            .flat_map(|change| change.events.iter());
        let last = events.filter(|event| event.kv.key == key).last()?;
        match last.kind {
            EventKind::Put => Some(last.kv.clone()),
            EventKind::Delete => None,
        }
    }

    /// Writes pairs of key and value as one revision. A value of `None` deletes the key.
    fn write(&mut self, changes: &[(&str, Option<&str>)]) {
        let revision = self.revision() + 1;
        let events = changes
            .iter()
            .map(|(key, value)| match value {
                Some(value) => self.put_event(key, value, revision),
                None => delete_event(key, revision),
            })
            .collect();
        self.changes.push(Change { revision, events });
    }

    fn put_event(&self, key: &str, value: &str, revision: i64) -> Event {
        let old = self.value_at(key.as_bytes(), revision - 1);
        let kv = KeyValue {
            key: Bytes::copy_from_slice(key.as_bytes()),
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            version: old.map_or(1, |old| old.version + 1),
            mod_revision: revision,
            value: Bytes::copy_from_slice(value.as_bytes()),
            lease: 0,
        };
        Event {
            kind: EventKind::Put,
            kv,
            prev: None,
        }
    }
}

fn delete_event(key: &str, revision: i64) -> Event {
    let kv = KeyValue {
        key: Bytes::copy_from_slice(key.as_bytes()),
        mod_revision: revision,
        ..KeyValue::default()
    };
    Event {
        kind: EventKind::Delete,
        kv,
        prev: None,
    }
}

impl ChangeSource for History {
    type Error = Infallible;

    fn compacted(&self) -> i64 {
        self.compacted
    }

    fn recent(&self, from: i64, until: i64) -> Option<Page> {
        if from < self.oldest_in_memory {
            return None;
        }
        Some(self.page(from, until))
    }

    fn stored(&self, query: &PageQuery<'_>) -> Result<Option<Page>, Infallible> {
        if query.from < self.compacted {
            return Ok(None);
        }
        Ok(Some(self.page(query.from, query.until)))
    }

    fn prev_kv(&self, event: &Event) -> Result<Option<KeyValue>, Infallible> {
        let previous_revision = event.kv.mod_revision - 1;
        if previous_revision < self.compacted {
            return Ok(None);
        }
        Ok(self.value_at(&event.kv.key, previous_revision))
    }
}

struct Fixture {
    history: History,
    stream: Stream,
    /// The keys of each watcher that is registered with the simulated hub.
    registered: BTreeMap<i64, KeyRange>,
    /// The last revision that the simulated hub has processed.
    hub_revision: i64,
}

impl Fixture {
    fn new(limits: Limits) -> Fixture {
        Fixture {
            history: History::default(),
            stream: Stream::new(limits, INITIAL_REVISION),
            registered: BTreeMap::new(),
            hub_revision: INITIAL_REVISION,
        }
    }

    fn run_hub(&mut self) {
        for change in &self.history.changes {
            if change.revision <= self.hub_revision {
                continue;
            }
            for (id, keys) in &self.registered {
                if change.events.iter().any(|event| keys.contains(&event.kv.key)) {
                    let mark = Mark {
                        first: change.revision,
                        last: change.revision,
                    };
                    self.stream.mark(*id, mark);
                }
            }
        }
        self.hub_revision = self.history.revision();
        self.stream.set_published(self.hub_revision);
    }

    fn create(&mut self, request: CreateWatcher, permitted: Result<(), OpError>) {
        if let Some(registration) = self.stream.create(request, self.history.revision(), permitted) {
            self.registered.insert(registration.watch_id, registration.keys);
            self.stream
                .confirm_registration(registration.watch_id, self.hub_revision);
            self.stream.set_published(self.hub_revision);
        }
    }

    fn unregister_removed(&mut self) {
        for id in self.stream.take_removed() {
            self.registered.remove(&id);
        }
    }

    fn pull(&mut self) -> Vec<Response> {
        let mut responses = Vec::new();
        loop {
            match self.stream.pull(&self.history).unwrap() {
                PullOutcome::Response(response) => responses.push(response),
                PullOutcome::Again => {}
                PullOutcome::Idle => break,
            }
        }
        self.unregister_removed();
        responses
    }

    fn pull_stored(&mut self) -> Vec<Response> {
        let response = self.stream.pull_stored(&self.history).unwrap();
        self.unregister_removed();
        response.into_iter().collect()
    }

    /// Runs one line of a script, and returns the responses that the line pulled.
    fn run_line(&mut self, line: &str) -> Vec<Response> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |index: usize| words[index].parse::<i64>().unwrap();
        let store_revision = self.history.revision();
        match words[0] {
            "put" | "del" => self.history.write(&parse_changes(&words)),
            "hub" => self.run_hub(),
            "ring" => self.history.oldest_in_memory = number(1),
            "compact" => self.history.compacted = number(1),
            "watch" => {
                let denied = words.contains(&"denied");
                let permitted = if denied {
                    Err(OpError::PermissionDenied)
                } else {
                    Ok(())
                };
                self.create(parse_create_request(&words), permitted);
            }
            "cancel" => self.stream.cancel(number(1), store_revision),
            "progress" => self.stream.request_progress(store_revision),
            "tick" => self.stream.notify_progress(),
            "recheck" => self
                .stream
                .recheck_permissions(store_revision, |keys| keys.within_prefix(words[1].as_bytes())),
            "pull" => return self.pull(),
            "pull_stored" => return self.pull_stored(),
            other => panic!("{other}"),
        }
        self.unregister_removed();
        Vec::new()
    }
}

/// Parses the words of a `put` or `del` line into the argument of [`History::write`].
fn parse_changes<'a>(words: &[&'a str]) -> Vec<(&'a str, Option<&'a str>)> {
    let mut is_put = true;
    let mut changes = Vec::new();
    for word in words {
        match *word {
            "put" => is_put = true,
            "del" => is_put = false,
            pair => {
                let (key, value) = pair.split_once('=').unwrap_or((pair, "v"));
                changes.push((key, if is_put { Some(value) } else { None }));
            }
        }
    }
    changes
}

/// Parses the words of a `watch` line.
fn parse_create_request(words: &[&str]) -> CreateWatcher {
    let watch_id = words[1];
    let key_range = words[2];
    let (key, end) = key_range.split_once("..").unwrap_or((key_range, ""));
    let keys = KeyRange::new(
        Bytes::copy_from_slice(key.as_bytes()),
        Bytes::copy_from_slice(end.as_bytes()),
    );
    let has = |word| words.contains(&word);
    let from = words.iter().find_map(|word| word.strip_prefix("from="));
    CreateWatcher {
        watch_id: watch_id.parse().unwrap(),
        filter: WatchFilter {
            keys,
            no_put: has("noput"),
            no_delete: has("nodelete"),
        },
        start_revision: from.map_or(0, |from| from.parse().unwrap()),
        prev_kv: has("prev"),
        fragment: has("fragment"),
        progress_notify: has("notify"),
    }
}

fn format_event(delivered: &WatchEvent) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let kv = &delivered.event.kv;
    let change = match delivered.event.kind {
        EventKind::Put => format!("{}={}", text(&kv.key), text(&kv.value)),
        EventKind::Delete => format!("-{}", text(&kv.key)),
    };
    let prev_suffix = match &delivered.prev {
        Some(prev) => format!(" (was {}@{})", text(&prev.value), prev.mod_revision),
        None => String::new(),
    };
    format!("{change}@{}{prev_suffix}", kv.mod_revision)
}

fn format_response(response: &Response) -> String {
    let description = match &response.kind {
        ResponseKind::Created => "created".to_owned(),
        ResponseKind::Refused { reason } => format!("refused: {reason}"),
        ResponseKind::Canceled {
            reason,
            compact_revision,
        } => format!("canceled: {reason} {compact_revision}"),
        ResponseKind::Progress => "progress".to_owned(),
        ResponseKind::Events { events, fragment } => {
            let events: Vec<String> = events.iter().map(format_event).collect();
            let fragment_suffix = if *fragment { " .." } else { "" };
            events.join(", ") + fragment_suffix
        }
    };
    format!("{} at {}: {description}", response.watch_id, response.revision)
}

const SMALL_LIMITS: Limits = Limits {
    watchers: 4,
    page_bytes: 200,
};

fn check_script(script: &str, expected: Expect) {
    let mut fixture = Fixture::new(SMALL_LIMITS);
    let mut transcript = String::new();
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        for response in fixture.run_line(line) {
            transcript += &format_response(&response);
            transcript.push('\n');
        }
        if line == "pull" || line == "pull_stored" {
            transcript += "--\n";
        }
    }
    expected.assert_eq(&transcript);
}

#[test]
fn creation_precedes_events_and_refusals_have_a_reason() {
    // ID 0 asks the stream to assign an ID. The last watcher exceeds the limit of four.
    check_script(
        "put a=1
         hub
         watch 0 a from=1
         watch 0 a
         watch 7 b..c
         watch 7 x
         watch 0 c..b
         watch 0 x from=-1
         watch 0 x denied
         watch 0 x
         watch 0 x
         pull",
        expect![[r#"
            0 at 2: created
            1 at 2: created
            7 at 2: created
            -1 at 2: refused: mvcc: duplicate watch ID provided on the WatchStream
            -1 at 2: refused: mvcc: watcher range is empty
            -1 at 2: refused: etcdserver: mvcc: required revision has been compacted
            -1 at 2: refused: etcdserver: permission denied
            2 at 2: created
            -1 at 2: refused: etcdserver: too many requests
            0 at 2: a=1@2
            --
        "#]],
    );
}

#[test]
fn watchers_receive_only_matching_events_from_their_start_revision() {
    // The second pull is empty, because the hub has not yet reported the new revisions.
    check_script(
        "put a=1
         put a=2 b=2
         hub
         watch 1 a
         watch 2 a from=2
         watch 3 a..c from=3 noput
         watch 4 a..c from=3 nodelete
         pull
         del a
         put c
         pull
         hub
         pull",
        expect![[r#"
            1 at 3: created
            2 at 3: created
            3 at 3: created
            4 at 3: created
            2 at 3: a=1@2, a=2@3
            4 at 3: a=2@3, b=2@3
            --
            --
            1 at 5: -a@4
            2 at 5: -a@4
            3 at 5: -a@4
            --
        "#]],
    );
}

#[test]
fn a_future_start_revision_suppresses_earlier_events_and_progress() {
    // The progress request is answered only once revision 4 exists. At the end it takes two ticks to get a
    // periodic notification, because the watcher received an event in the first interval.
    check_script(
        "watch 1 a from=4 notify
         progress
         pull
         put a=2
         put a=3
         hub
         tick
         pull
         put a=4
         hub
         pull
         tick
         tick
         pull",
        expect![[r#"
            1 at 1: created
            --
            --
            1 at 4: a=4@4
            -1 at 4: progress
            --
            1 at 4: progress
            --
        "#]],
    );
}

#[test]
fn prev_kv_is_included_unless_compacted() {
    // Watcher 2 gets no previous value for `a=2@3`, because revision 2 has been compacted.
    check_script(
        "put a=1
         put a=2
         del a
         put a=3
         hub
         watch 1 a from=2 prev
         pull
         compact 3
         watch 2 a from=3 prev
         pull",
        expect![[r#"
            1 at 5: created
            1 at 5: a=1@2, a=2@3 (was 1@2)
            1 at 5: -a@4 (was 2@3), a=3@5
            --
            2 at 5: created
            2 at 5: a=2@3, -a@4 (was 2@3)
            2 at 5: a=3@5
            --
        "#]],
    );
}

#[test]
fn compacted_history_ends_a_watcher() {
    // Watcher 1 starts at a compacted revision. It is canceled although that revision is still in memory.
    check_script(
        "put a=1
         put a=2
         put a=3
         hub
         compact 3
         watch 1 a from=2
         watch 2 a from=3
         pull
         pull_stored
         pull",
        expect![[r#"
            1 at 4: created
            2 at 4: created
            2 at 4: a=2@3, a=3@4
            --
            1 at 4: canceled: etcdserver: mvcc: required revision has been compacted 3
            --
            --
        "#]],
    );
}

#[test]
fn a_started_watcher_survives_compaction_until_it_lags_beyond_the_ring() {
    // The first compaction passes the watcher, but its events are still in memory. After the second
    // compaction, its next event is neither in memory nor in storage.
    check_script(
        "watch 1 a
         put a=1
         hub
         put a=2
         hub
         compact 3
         pull
         put a=3
         hub
         put a=4
         hub
         ring 6
         compact 5
         pull
         pull_stored
         pull",
        expect![[r#"
            1 at 1: created
            1 at 3: a=1@2, a=2@3
            --
            --
            1 at 5: canceled: etcdserver: mvcc: required revision has been compacted 5
            --
            --
        "#]],
    );
}

#[test]
fn nothing_follows_a_cancellation_even_while_catching_up() {
    // `ring 9` forces every read to storage. The watcher is canceled after its first page, and the repeated
    // cancellation has no effect. A new watcher then reuses the ID, and gets none of the old one's events.
    check_script(
        "put a=1
         put a=2
         put a=3
         put a=4
         put a=5
         hub
         ring 9
         watch 1 a from=2
         pull
         pull_stored
         cancel 1
         cancel 1
         pull_stored
         pull
         watch 1 a from=6
         put a=6
         hub
         pull
         pull_stored
         pull
         pull_stored",
        expect![[r#"
            1 at 6: created
            --
            1 at 6: a=1@2, a=2@3
            --
            --
            1 at 6: canceled:  0
            --
            1 at 6: created
            --
            1 at 7: a=5@6, a=6@7
            --
            --
            --
        "#]],
    );
}

#[test]
fn a_revision_is_split_only_if_fragments_are_enabled() {
    // About three events fill a response.
    check_script(
        "put a=1
         put a1 a2 a3 a4 a5 a6 a7
         put a=3
         hub
         watch 1 a..b from=2
         watch 2 a..b from=2 fragment
         pull",
        expect![[r#"
            1 at 4: created
            2 at 4: created
            1 at 4: a=1@2
            2 at 4: a=1@2
            1 at 4: a1=v@3, a2=v@3, a3=v@3, a4=v@3, a5=v@3, a6=v@3, a7=v@3
            2 at 4: a1=v@3, a2=v@3, a3=v@3 ..
            1 at 4: a=3@4
            2 at 4: a4=v@3, a5=v@3, a6=v@3 ..
            2 at 4: a7=v@3
            2 at 4: a=3@4
            --
        "#]],
    );
}

#[test]
fn progress_never_overtakes_an_event() {
    // The first request, at revision 3, waits for the hub and for both events. The second request, at
    // revision 5, waits until `a=4@4` has been read from storage. It reports revision 5 rather than 6,
    // because `b=6@6` has not been delivered yet.
    check_script(
        "watch 1 a
         watch 2 b from=2
         pull
         put b=2
         put a=3
         progress
         pull
         hub
         pull
         ring 9
         put a=4
         put x
         hub
         progress
         pull
         put b=6
         hub
         pull_stored
         pull
         pull_stored
         pull",
        expect![[r#"
            1 at 1: created
            2 at 1: created
            --
            --
            2 at 3: b=2@2
            1 at 3: a=3@3
            -1 at 3: progress
            --
            --
            1 at 6: a=4@4
            --
            -1 at 5: progress
            --
            2 at 6: b=6@6
            --
            --
        "#]],
    );
}

#[test]
fn progress_reports_the_delivered_revision_despite_newer_events() {
    // The request arrives at revision 2. It is answered with that revision, ahead of the later `a=3@3`.
    check_script(
        "watch 1 a
         pull
         put a=2
         hub
         pull
         progress
         put a=3
         hub
         pull",
        expect![[r#"
            1 at 1: created
            --
            1 at 2: a=2@2
            --
            -1 at 2: progress
            1 at 3: a=3@3
            --
        "#]],
    );
}

#[test]
fn a_stream_without_watchers_ignores_a_progress_request() {
    check_script(
        "progress\npull\nwatch 1 a\npull",
        expect![[r#"
        --
        1 at 1: created
        --
    "#]],
    );
}

#[test]
fn idle_watchers_get_progress_notifications_if_enabled() {
    // Watcher 2 has not enabled notifications. Watcher 1 gets none for the first and the third interval,
    // because it has an event in each of them.
    check_script(
        "watch 1 a notify
         watch 2 b
         watch 3 c notify
         put a
         hub
         pull
         tick
         pull
         tick
         pull
         put a
         hub
         tick
         pull",
        expect![[r#"
            1 at 1: created
            2 at 1: created
            3 at 1: created
            1 at 2: a=v@2
            --
            3 at 2: progress
            --
            1 at 2: progress
            3 at 2: progress
            --
            3 at 3: progress
            1 at 3: a=v@3
            --
        "#]],
    );
}

#[test]
fn losing_read_permission_cancels_watchers() {
    check_script(
        "put a=1
         hub
         watch 1 a from=2
         watch 2 b..c
         recheck a
         put b
         put a
         hub
         pull",
        expect![[r#"
            1 at 2: created
            2 at 2: created
            2 at 2: canceled: etcdserver: permission denied 0
            1 at 4: a=1@2
            1 at 4: a=v@4
            --
        "#]],
    );
}

#[test]
fn a_lagging_watcher_does_not_delay_others_on_its_stream() {
    // Watcher 1 must read its older revisions from storage, page by page. In between, watcher 2 gets its
    // events from memory.
    check_script(
        "put a=1
         put a=2
         put a=3
         put a=4
         put a=5
         hub
         ring 6
         watch 1 a from=2
         watch 2 b
         pull
         put b
         hub
         pull
         pull_stored
         put b
         hub
         pull
         pull_stored
         pull
         pull_stored
         pull",
        expect![[r#"
            1 at 6: created
            2 at 6: created
            --
            2 at 7: b=v@7
            --
            1 at 7: a=1@2, a=2@3
            --
            2 at 8: b=v@8
            --
            1 at 8: a=3@4, a=4@5
            --
            1 at 8: a=5@6
            --
            --
            --
        "#]],
    );
}

/// One step of the randomized test.
#[derive(Debug, Clone)]
enum Action {
    /// Writes these changes as one revision.
    Write(Vec<KeyChange>),
    Hub,
    /// Evicts from memory what is more than this many revisions old.
    EvictOlderThan(i64),
    Watch {
        /// An index into `WATCH_RANGES`.
        range_index: usize,
        /// The start revision, relative to the current one.
        start_offset: i64,
        fragment: bool,
    },
    /// Cancels the registered watcher at this position.
    Cancel(usize),
    Progress,
    Pull,
    PullStored,
}

#[derive(Debug, Clone)]
struct KeyChange {
    key: &'static str,
    /// `None` deletes the key.
    value: Option<&'static str>,
}

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const WATCH_RANGES: [&str; 5] = ["a", "c", "a..c", "b..f", "d"];

/// Generates the changes of one revision, each to a different key.
fn arb_changes() -> impl Strategy<Value = Vec<KeyChange>> {
    let is_put_by_key_index = proptest::collection::btree_map(0..6_u8, any::<bool>(), 1..4);
    let to_change = |(key_index, is_put): (u8, bool)| KeyChange {
        key: KEYS[usize::from(key_index)],
        value: if is_put { Some("v") } else { None },
    };
    is_put_by_key_index.prop_map(move |changes| changes.into_iter().map(to_change).collect())
}

fn arb_actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        4 => arb_changes().prop_map(Action::Write),
        3 => Just(Action::Hub),
        1 => (0..6_i64).prop_map(Action::EvictOlderThan),
        2 => (0..5_usize, -3..3_i64, any::<bool>())
            .prop_map(|(range_index, start_offset, fragment)| Action::Watch {
                range_index,
                start_offset,
                fragment,
            }),
        1 => (0..3_usize).prop_map(Action::Cancel),
        1 => Just(Action::Progress),
        4 => Just(Action::Pull),
        3 => Just(Action::PullStored),
    ];
    proptest::collection::vec(action, 1..60)
}

/// What one watcher asked for, and what it received.
struct WatcherLog {
    keys: KeyRange,
    start_revision: i64,
    /// The revision and key of each event that the watcher received.
    received: Vec<(i64, Bytes)>,
}

/// A model client that checks the responses against the stream's guarantees.
#[derive(Default)]
struct Client {
    watchers: BTreeMap<i64, WatcherLog>,
    created: Vec<i64>,
    canceled: Vec<i64>,
    /// The revision of the last progress notification that covered each watcher.
    progress: BTreeMap<i64, i64>,
}

impl Client {
    fn check_response(&mut self, response: &Response, history: &History) {
        let id = response.watch_id;
        match &response.kind {
            ResponseKind::Created => self.created.push(id),
            ResponseKind::Canceled { .. } => self.canceled.push(id),
            ResponseKind::Refused { .. } => panic!("everything is permitted here"),
            ResponseKind::Progress => {
                assert_eq!(id, NO_WATCHER);
                for id in self.created.iter().filter(|id| !self.canceled.contains(id)) {
                    let previous = self.progress.insert(*id, response.revision);
                    assert!(previous <= Some(response.revision), "progress must not decrease");
                    self.assert_complete(*id, response.revision, history);
                }
            }
            ResponseKind::Events { events, .. } => {
                assert!(self.created.contains(&id));
                assert!(!self.canceled.contains(&id));
                for delivered in events {
                    let kv = &delivered.event.kv;
                    if let Some(progress) = self.progress.get(&id) {
                        assert!(kv.mod_revision > *progress, "progress has overtaken an event");
                    }
                    let watcher = self.watchers.get_mut(&id).unwrap();
                    watcher.received.push((kv.mod_revision, kv.key.clone()));
                }
                let last = events.last().unwrap().event.kv.mod_revision;
                assert!(response.revision >= last);
            }
        }
    }

    /// Asserts that the watcher received exactly the events on its keys up to `revision`.
    fn assert_complete(&self, id: i64, revision: i64, history: &History) {
        let WatcherLog {
            keys,
            start_revision,
            received,
        } = &self.watchers[&id];
        let expected: Vec<(i64, Bytes)> = history
            .changes
            .iter()
            .filter(|change| (*start_revision..=revision).contains(&change.revision))
            .flat_map(|change| change.events.iter())
            .filter(|event| keys.contains(&event.kv.key))
            .map(|event| (event.kv.mod_revision, event.kv.key.clone()))
            .collect();
        let received: Vec<_> = received
            .iter()
            .filter(|(event_revision, _)| *event_revision <= revision)
            .cloned()
            .collect();
        assert_eq!(
            received, expected,
            "watcher {id} from {start_revision} at {revision}"
        );
    }
}

/// Performs the actions on a new stream, and checks every response with a model [`Client`].
fn check_actions(actions: Vec<Action>) {
    let mut fixture = Fixture::new(Limits {
        watchers: 100,
        page_bytes: 150,
    });
    let mut client = Client::default();
    let mut next_id = 1;
    // The hub runs once more at the end, so that the stream learns of every write.
    for action in actions.into_iter().chain([Action::Hub]) {
        let store_revision = fixture.history.revision();
        let mut responses = Vec::new();
        match action {
            Action::Write(changes) => {
                let changes: Vec<_> = changes.iter().map(|change| (change.key, change.value)).collect();
                fixture.history.write(&changes);
            }
            Action::Hub => fixture.run_hub(),
            Action::EvictOlderThan(age) => {
                let history = &mut fixture.history;
                history.oldest_in_memory = history.oldest_in_memory.max(store_revision - age);
            }
            Action::Watch {
                range_index,
                start_offset,
                fragment,
            } => {
                let start_revision = (store_revision + start_offset).max(INITIAL_REVISION);
                let mut request =
                    parse_create_request(&["watch", &next_id.to_string(), WATCH_RANGES[range_index]]);
                request.start_revision = start_revision;
                request.fragment = fragment;
                let log = WatcherLog {
                    keys: request.filter.keys.clone(),
                    start_revision,
                    received: Vec::new(),
                };
                client.watchers.insert(next_id, log);
                let permitted = Ok(());
                fixture.create(request, permitted);
                next_id += 1;
            }
            Action::Cancel(index) => {
                if let Some(id) = fixture.registered.keys().nth(index).copied() {
                    fixture.stream.cancel(id, store_revision);
                    fixture.unregister_removed();
                }
            }
            Action::Progress => fixture.stream.request_progress(store_revision),
            Action::Pull => responses = fixture.pull(),
            Action::PullStored => responses = fixture.pull_stored(),
        }
        for response in &responses {
            client.check_response(response, &fixture.history);
        }
    }
    drain_and_check_completeness(&mut fixture, &mut client);
}

/// Once the stream is drained, every watcher must have received all of its events.
fn drain_and_check_completeness(fixture: &mut Fixture, client: &mut Client) {
    loop {
        let mut responses = fixture.pull();
        let needs_storage = fixture.stream.needs_storage();
        responses.extend(fixture.pull_stored());
        for response in &responses {
            client.check_response(response, &fixture.history);
        }
        if !needs_storage {
            break;
        }
    }
    for id in client.created.iter().filter(|id| !client.canceled.contains(id)) {
        client.assert_complete(*id, fixture.history.revision(), &fixture.history);
    }
}

proptest! {
    #[test]
    fn every_watcher_hears_everything_once_in_order_whatever_happens(actions in arb_actions()) {
        check_actions(actions);
    }
}
