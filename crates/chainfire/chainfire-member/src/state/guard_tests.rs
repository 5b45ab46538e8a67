//! Tests that corrupt or stale input stops the state machine, and that a restored state drops everything
//! specific to the old cluster.
//!
//! The *feature level* is the version of the log's entries. From `LEASE_GRANT_INDEX_LEVEL` on, a lease
//! records the log index of its grant, which distinguishes it from a later lease with the same id.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::EventRevision;
use kv_engine::{Batch, Engine, MemoryDisk};
use prost::Message;
use raft_host::{Committed, MachineError, Payload, StateMachine};

use crate::state::{
    clock::Clock,
    error::StorageError,
    layout::encode_revision,
    machine::{Machine, SharedState},
    members::{LEASE_GRANT_INDEX_LEVEL, MembersBody, MembersEntry, RaiseLevel},
    record::{ExpireLeases, LogBody, LogRecord, META_KEY, RECLAIM_KEY},
    record_check::RecordCheck,
};

/// A truncated varint, which is not a valid encoding of any message.
const UNREADABLE: &[u8] = b"\xff";
/// Has the length of an encoded lease id or member id.
const EIGHT_BYTE_ID: &[u8] = b"12345678";
const RING_BYTES: usize = 4096;
const SNAPSHOT_CHUNK_BYTES: usize = 4096;
/// The grant index of a lease that was granted without recording it.
const NOT_RECORDED: u64 = 0;

struct Member {
    disk: MemoryDisk,
    machine: Machine,
    shared: Arc<SharedState>,
}

impl Member {
    fn open(disk: MemoryDisk) -> Result<Member, StorageError> {
        let (machine, shared) = Machine::open(Engine::memory(&disk), Clock::start(), RING_BYTES)?;
        Ok(Member {
            disk,
            machine,
            shared,
        })
    }

    /// Creates a member and applies the entries at log indexes 1, 2, and so on.
    fn with_entries(bodies: impl IntoIterator<Item = LogBody>) -> Member {
        let mut member = Member::open(MemoryDisk::new()).unwrap();
        for body in bodies {
            member.apply(body);
        }
        member
    }

    fn apply(&mut self, body: LogBody) {
        let record = LogRecord {
            body: Some(body),
            caller: None,
        };
        self.apply_bytes(&record.encode_to_vec()).unwrap();
    }

    fn apply_bytes(&mut self, bytes: &[u8]) -> Result<Vec<Bytes>, MachineError> {
        let entry = Committed {
            index: self.machine.applied_index() + 1,
            term: 1,
            payload: Payload::Command(bytes),
        };
        self.machine.apply(&[entry])
    }

    /// Installs a snapshot of `from`, claiming that it holds the state at log index `index`.
    fn install_snapshot(&mut self, from: &mut Member, index: u64) -> Result<(), MachineError> {
        let mut source = from.machine.snapshot()?;
        let mut sink = self.machine.receive()?;
        while let Some(chunk) = source.next_chunk(SNAPSHOT_CHUNK_BYTES)? {
            sink.feed(&chunk)?;
        }
        self.machine.restore(index, sink)
    }

    /// Returns the log index of a lease's grant, or `None` if the lease does not exist.
    fn grant_index(&self, id: i64) -> Option<u64> {
        self.shared.store().leases().get(id).map(|lease| lease.generation)
    }
}

fn grant_lease(id: i64) -> LogBody {
    LogBody::Grant(pb::LeaseGrantRequest { id, ttl: 60 })
}

/// Builds the entry that raises the feature level. It also creates the record of member 1.
fn raise_level(level: u32) -> LogBody {
    let raise = RaiseLevel {
        level,
        members: vec![1],
    };
    let body = Some(MembersBody::Level(raise));
    LogBody::Members(MembersEntry { body })
}

#[test]
fn corrupt_record_prevents_startup() {
    // Each case is a keyspace and the key that gets an unreadable value.
    let cases: [(&str, &'static [u8]); 11] = [
        ("meta", META_KEY),
        ("meta", RECLAIM_KEY),
        ("keys", b"key"),
        ("leases", EIGHT_BYTE_ID),
        ("members", b"level"),
        ("members", EIGHT_BYTE_ID),
        // This key is too short for a member id.
        ("members", b"short"),
        // The auth settings, a user, a role, and a record of an unknown kind.
        ("auth", b"s"),
        ("auth", b"u/alice"),
        ("auth", b"r/role"),
        ("auth", b"unknown"),
    ];
    for (keyspace, key) in cases {
        // The state opens while it is intact.
        let member = Member::with_entries([grant_lease(1)]);
        Member::open(member.disk.clone()).unwrap();

        let engine = &member.shared.tables.engine;
        let mut batch = Batch::new();
        batch.put(&engine.keyspace(keyspace).unwrap(), key, UNREADABLE);
        engine.write(batch).unwrap();
        let error = Member::open(member.disk.clone()).err();
        assert!(
            matches!(error, Some(StorageError::Record { .. })),
            "{keyspace} {key:?}: {error:?}"
        );
        // The check of a backup's records rejects the same value.
        assert!(
            RecordCheck::default()
                .check_record(keyspace, key, UNREADABLE)
                .is_err(),
            "{keyspace} {key:?}"
        );
    }
}

#[test]
fn backup_check_rejects_corrupt_events_and_events_past_its_revision() {
    let event_key = |revision| {
        encode_revision(EventRevision {
            main: revision,
            sub: 0,
        })
    };
    // Protobuf decodes an empty value as an event with default fields.
    let valid_event = b"";
    let header_revision = 1;
    let header_log_index = 0;

    // The check remembers the records that it has seen, and compares the backup's header with them.
    let mut check = RecordCheck::default();
    check
        .check_record("revisions", &event_key(1), valid_event)
        .unwrap();
    check.check_header(header_revision, header_log_index).unwrap();
    check
        .check_record("revisions", &event_key(1), UNREADABLE)
        .unwrap_err();

    // An event at revision 2 is readable, but contradicts the header.
    check
        .check_record("revisions", &event_key(2), valid_event)
        .unwrap();
    check.check_header(header_revision, header_log_index).unwrap_err();

    // A lease's key must have eight bytes.
    let valid_lease = &[0; 8];
    check.check_record("leases", EIGHT_BYTE_ID, valid_lease).unwrap();
    check.check_record("leases", b"1234567", valid_lease).unwrap_err();
}

#[test]
fn an_unreadable_log_entry_is_not_skipped() {
    let mut member = Member::with_entries([grant_lease(1)]);
    member.apply_bytes(UNREADABLE).unwrap_err();
    let unknown_alarm = LogRecord {
        body: Some(LogBody::Alarm(pb::AlarmRequest::default())),
        caller: None,
    };
    member.apply_bytes(&unknown_alarm.encode_to_vec()).unwrap_err();
    // Only the grant has been applied.
    assert_eq!(member.machine.applied_index(), 1);
}

#[test]
fn leases_record_their_grant_index_once_the_feature_level_allows() {
    let mut member = Member::with_entries([
        raise_level(LEASE_GRANT_INDEX_LEVEL - 1),
        grant_lease(1),
        raise_level(LEASE_GRANT_INDEX_LEVEL),
        grant_lease(2),
        grant_lease(3),
    ]);
    // Lease 1 was granted below the required level. The other grants are the fourth and fifth log entries.
    assert_eq!(member.grant_index(1), Some(NOT_RECORDED));
    assert_eq!(member.grant_index(2), Some(4));
    assert_eq!(member.grant_index(3), Some(5));

    // The expiry names all three leases, but with the wrong grant index for lease 2. Only lease 2 survives.
    let wrong_grant_index = 5;
    let expire = ExpireLeases {
        ids: vec![1, 2, 3],
        term: 1,
        grant_indexes: vec![NOT_RECORDED, wrong_grant_index, 5],
    };
    member.apply(LogBody::Expire(expire));
    let reopened = Member::open(member.disk.clone()).unwrap();
    assert_eq!(reopened.grant_index(1), None);
    assert_eq!(reopened.grant_index(2), Some(4));
    assert_eq!(reopened.grant_index(3), None);
}

#[test]
fn snapshot_index_must_match_its_applied_index() {
    // The leader has applied two entries, so its snapshot is valid only for index 2.
    let mut leader = Member::with_entries([grant_lease(1), grant_lease(2)]);
    for index in 1..=3 {
        let outcome = Member::with_entries([]).install_snapshot(&mut leader, index);
        assert_eq!(outcome.is_ok(), index == 2, "{index}");
    }
}

#[test]
fn snapshot_replaces_members_and_invalidates_tokens() {
    let mut leader = Member::with_entries([raise_level(LEASE_GRANT_INDEX_LEVEL)]);
    let mut follower = Member::with_entries([]);

    // Alice has signed in on the follower.
    let auth = follower.shared.auth.clone();
    let now = Instant::now();
    let token = "t.1";
    let credential_revision = 1;
    auth.tokens
        .insert(token.into(), "alice".into(), credential_revision, now);
    assert!(auth.tokens.lookup_and_refresh(token, now).is_some());

    // The snapshot drops her token, and brings the leader's member table with its feature level.
    follower.install_snapshot(&mut leader, 1).unwrap();
    assert!(auth.tokens.lookup_and_refresh(token, now).is_none());
    assert_eq!(follower.shared.members().level(), LEASE_GRANT_INDEX_LEVEL);
}

#[test]
fn rebase_resets_members_and_grant_indexes() {
    // The first entry creates the record of member 1, and the second grants lease 1.
    let mut member = Member::with_entries([raise_level(LEASE_GRANT_INDEX_LEVEL), grant_lease(1)]);
    assert!(member.shared.members().get(1).is_some());
    assert_eq!(member.grant_index(1), Some(2));

    // A restore *rebases* the state: it becomes the initial state of a new cluster with an empty log.
    let new_log_index = 1;
    let skipped_revisions = 1000;
    member.machine.rebase(new_log_index, skipped_revisions).unwrap();
    let reopened = Member::open(member.disk.clone()).unwrap();
    assert!(reopened.shared.members().get(1).is_none());
    assert_eq!(reopened.grant_index(1), Some(NOT_RECORDED));
    // The store was at revision 1, and all history before the new revision is compacted.
    assert_eq!(reopened.shared.store().compacted(), 1001);
}
