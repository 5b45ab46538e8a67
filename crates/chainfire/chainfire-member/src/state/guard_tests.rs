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

struct Member {
    disk: MemoryDisk,
    machine: Machine,
    shared: Arc<SharedState>,
}

impl Member {
    fn open(disk: MemoryDisk) -> Result<Member, StorageError> {
        let (machine, shared) = Machine::open(Engine::memory(&disk), Clock::start(), 4096)?;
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
        while let Some(chunk) = source.next_chunk(4096)? {
            sink.feed(&chunk)?;
        }
        self.machine.restore(index, sink)
    }

    /// Returns the log index of a lease's grant: 0 if it was not recorded, and `None` if the lease does not
    /// exist.
    fn grant_index(&self, id: i64) -> Option<u64> {
        self.shared.store().leases().get(id).map(|lease| lease.generation)
    }
}

fn grant(id: i64) -> LogBody {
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
    // Each case is a keyspace and the key that gets an unreadable value. `12345678` is an 8-byte id, and
    // `short` is too short for one. The `auth` keys are the settings, a user, a role and an unknown kind.
    let cases: [(&str, &'static [u8]); 11] = [
        ("meta", META_KEY),
        ("meta", RECLAIM_KEY),
        ("keys", b"key"),
        ("leases", b"12345678"),
        ("members", b"level"),
        ("members", b"12345678"),
        ("members", b"short"),
        ("auth", b"s"),
        ("auth", b"u/alice"),
        ("auth", b"r/role"),
        ("auth", b"unknown"),
    ];
    for (keyspace, key) in cases {
        // The state opens while it is intact.
        let member = Member::with_entries([grant(1)]);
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
    let key = |main| encode_revision(EventRevision { main, sub: 0 });
    let mut check = RecordCheck::default();
    // An empty value is a valid event. The backup's header claims revision 1 and log index 0.
    let header_revision = 1;
    let header_index = 0;
    check.check_record("revisions", &key(1), b"").unwrap();
    check.check_header(header_revision, header_index).unwrap();
    check.check_record("revisions", &key(1), UNREADABLE).unwrap_err();

    // An event at revision 2 is readable, but contradicts the header.
    check.check_record("revisions", &key(2), b"").unwrap();
    check.check_header(header_revision, header_index).unwrap_err();

    // A lease's key must have eight bytes.
    check.check_record("leases", b"12345678", &[0; 8]).unwrap();
    check.check_record("leases", b"1234567", &[0; 8]).unwrap_err();
}

#[test]
fn an_unreadable_log_entry_is_not_skipped() {
    let mut member = Member::with_entries([grant(1)]);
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
        grant(1),
        raise_level(LEASE_GRANT_INDEX_LEVEL),
        grant(2),
        grant(3),
    ]);
    let not_recorded = 0;
    assert_eq!(member.grant_index(1), Some(not_recorded));
    // The other grants are the fourth and fifth log entries.
    assert_eq!(member.grant_index(2), Some(4));
    assert_eq!(member.grant_index(3), Some(5));

    // The expiry names all three leases, but gives lease 2 the grant index 5 instead of 4. Only lease 2
    // survives.
    let expire = ExpireLeases {
        ids: vec![1, 2, 3],
        term: 1,
        grant_indexes: vec![not_recorded, 5, 5],
    };
    member.apply(LogBody::Expire(expire));
    let reopened = Member::open(member.disk.clone()).unwrap();
    assert_eq!(
        [1, 2, 3].map(|id| reopened.grant_index(id)),
        [None, Some(4), None]
    );
}

#[test]
fn snapshot_index_must_match_its_applied_index() {
    // The leader has applied two entries, so its snapshot is valid only for index 2.
    let mut leader = Member::with_entries([grant(1), grant(2)]);
    for index in 1..=3 {
        let outcome = Member::with_entries([]).install_snapshot(&mut leader, index);
        assert_eq!(outcome.is_ok(), index == 2, "{index}");
    }
}

#[test]
fn snapshot_replaces_members_and_invalidates_tokens() {
    let mut leader = Member::with_entries([raise_level(LEASE_GRANT_INDEX_LEVEL)]);
    let mut follower = Member::with_entries([]);
    let auth = follower.shared.auth.clone();
    let now = Instant::now();
    let credential_revision = 1;
    auth.tokens
        .insert("t.1".into(), "alice".into(), credential_revision, now);
    assert!(auth.tokens.lookup_and_refresh("t.1", now).is_some());

    follower.install_snapshot(&mut leader, 1).unwrap();
    assert!(auth.tokens.lookup_and_refresh("t.1", now).is_none());
    assert_eq!(follower.shared.members().level(), LEASE_GRANT_INDEX_LEVEL);
}

#[test]
fn rebase_resets_members_and_grant_indexes() {
    let mut member = Member::with_entries([raise_level(LEASE_GRANT_INDEX_LEVEL), grant(1)]);
    assert!(member.shared.members().get(1).is_some());
    assert_eq!(member.grant_index(1), Some(2));

    // A restore *rebases* the state: it becomes the initial state of a new cluster with an empty log.
    let new_log_index = 1;
    let skipped_revisions = 1000;
    member.machine.rebase(new_log_index, skipped_revisions).unwrap();
    let reopened = Member::open(member.disk.clone()).unwrap();
    assert!(reopened.shared.members().get(1).is_none());
    assert_eq!(reopened.grant_index(1), Some(0));
    // The store was at revision 1, and all history before the new revision is compacted.
    assert_eq!(reopened.shared.store().compacted(), 1001);
}
