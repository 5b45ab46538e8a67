//! Tests the hub with a revision that is too large for the ring, and without streams.

use chainfire_client::wire::etcdserverpb as pb;
use futures::FutureExt;
use kv_engine::{Engine, MemoryDisk};
use prost::Message;
use raft_host::{Committed, Payload, StateMachine};

use super::*;
use crate::state::{
    clock::Clock,
    machine::Machine,
    record::{LogBody, LogRecord},
};

const RING_BYTES: usize = 4 << 10;
/// The revision that deletes the keys `old/000` to `old/599`. It spans two segments.
const DELETION: i64 = 602;
const LIMITS: HubLimits = HubLimits {
    max_watchers: 10,
    progress_ms: 1000,
};

fn open_machine() -> (Machine, Arc<SharedState>) {
    let engine = Engine::memory(&MemoryDisk::new());
    Machine::open(engine, Clock::start(), RING_BYTES).unwrap()
}

fn apply(machine: &mut Machine, body: LogBody) {
    let record = LogRecord {
        body: Some(body),
        caller: None,
    };
    let entry = Committed {
        index: machine.applied_index() + 1,
        term: 1,
        payload: Payload::Command(&record.encode_to_vec()),
    };
    machine.apply(&[entry]).unwrap();
}

fn put(key: impl Into<bytes::Bytes>) -> LogBody {
    LogBody::Put(pb::PutRequest {
        key: key.into(),
        ..Default::default()
    })
}

/// Returns a hub that has yet to match the deletion, and a stream without watchers.
fn hub_before_a_large_deletion() -> (Hub, StreamRegistration) {
    let (mut machine, shared) = open_machine();
    for number in 0..600 {
        apply(&mut machine, put(format!("old/{number:03}")));
    }
    let hub = Hub::new(shared, LIMITS);
    let stream = hub.register_stream();
    let delete = pb::DeleteRangeRequest {
        key: "old/".into(),
        range_end: "old0".into(),
        ..Default::default()
    };
    apply(&mut machine, LogBody::Delete(delete));
    (hub, stream)
}

fn key(name: &'static str) -> KeyRange {
    KeyRange::single(name.into())
}

#[test]
fn a_large_revision_is_read_only_if_a_watcher_may_match() {
    let (hub, stream) = hub_before_a_large_deletion();
    stream.add_watcher(1, &key("other"));
    stream.add_watcher(2, &key("old/300"));
    assert_eq!(hub.skip_unwatched(start_of(DELETION), DELETION), None);
    stream.remove_watcher(2);
    assert_eq!(hub.skip_unwatched(start_of(DELETION), DELETION), Some(DELETION));
}

#[tokio::test]
async fn a_large_revision_marks_only_its_watchers() {
    let (hub, stream) = hub_before_a_large_deletion();
    for (id, name) in [(1, "old/000"), (2, "old/300x"), (3, "old/599")] {
        stream.add_watcher(id, &key(name));
    }
    tokio::select! {
        result = hub.run() => panic!("the hub ended with {result:?}"),
        () = stream.wait_for_revision(Some(DELETION)) => {}
    }
    let marks = stream.mailbox.marks();
    assert_eq!(Vec::from_iter(marks.by_watcher.keys().copied()), [1, 3]);
    assert_eq!(marks.all, None);
}

#[test]
fn a_new_watcher_reads_a_partly_matched_revision_itself() {
    let (hub, stream) = hub_before_a_large_deletion();
    let start = start_of(DELETION);
    let segment = hub.reader().segment(start, DELETION).unwrap().unwrap();
    hub.mark_watchers_of_segment(&segment, start, DELETION);
    assert_eq!(*stream.matched.borrow(), DELETION - 1);
    assert_eq!(stream.add_watcher(1, &key("old/000")), DELETION);
}

#[tokio::test]
async fn a_new_stream_ends_the_pause_of_an_unwatched_hub() {
    let (mut machine, shared) = open_machine();
    let hub = Hub::new(shared, LIMITS);
    let mut running = std::pin::pin!(hub.run());
    // The test never yields to the runtime, so no timer fires.
    let mut run_until_blocked = || {
        for _ in 0..10 {
            assert!(running.as_mut().now_or_never().is_none());
        }
    };
    run_until_blocked();
    apply(&mut machine, put("early"));
    run_until_blocked();
    assert_eq!(hub.index().matched, 1);

    let stream = hub.register_stream();
    run_until_blocked();
    assert_eq!(stream.add_watcher(1, &key("late")), 2);
    apply(&mut machine, put("late"));
    run_until_blocked();
    assert!(stream.mailbox.marks().by_watcher.contains_key(&1));
}
