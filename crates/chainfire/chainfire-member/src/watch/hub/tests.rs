//! Tests the hub with a revision that is too large for the ring.

use chainfire_client::wire::etcdserverpb as pb;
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

/// Returns a hub that has yet to match the deletion, and a stream without watchers.
fn hub_before_a_large_deletion() -> (Hub, StreamRegistration) {
    let engine = Engine::memory(&MemoryDisk::new());
    let (mut machine, shared) = Machine::open(engine, Clock::start(), RING_BYTES).unwrap();
    let mut apply = |body| {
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
    };
    for number in 0..600 {
        apply(LogBody::Put(pb::PutRequest {
            key: format!("old/{number:03}").into(),
            ..Default::default()
        }));
    }
    let limits = HubLimits {
        max_watchers: 10,
        progress_ms: 1000,
    };
    let hub = Hub::new(shared, limits);
    let stream = hub.register_stream();
    apply(LogBody::Delete(pb::DeleteRangeRequest {
        key: "old/".into(),
        range_end: "old0".into(),
        ..Default::default()
    }));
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
