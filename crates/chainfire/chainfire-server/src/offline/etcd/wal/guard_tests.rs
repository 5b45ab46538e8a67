//! Tests that an import of etcd's data directory is refused if it would lose writes that are only in the WAL.

use prost::Message;

use super::{ENTRY, Entry, NORMAL_ENTRY, Record, SNAPSHOT, SnapshotRecord, check_applied};

// The protobuf keys of the fields `range` (tag 3) and `put` (tag 4) in etcd's `InternalRaftRequest`. A key is
// the tag, followed by three bits for the wire type.
const LENGTH_DELIMITED: u8 = 2;
const READ: u8 = 3 << 3 | LENGTH_DELIMITED;
const PUT: u8 = 4 << 3 | LENGTH_DELIMITED;
const UNKNOWN_RECORD_KIND: i64 = 9;

/// Builds a record. [`is_accepted`] fills in its CRC.
fn record(kind: i64, data: &impl Message) -> Record {
    Record {
        kind,
        crc: 0,
        data: data.encode_to_vec().into(),
    }
}

/// Builds a log entry with an empty request of the kind [`READ`] or [`PUT`].
fn entry(index: u64, request_key: u8) -> Record {
    let request_length = 0;
    let data = vec![request_key, request_length].into();
    record(
        ENTRY,
        &Entry {
            kind: NORMAL_ENTRY,
            index,
            data,
        },
    )
}

/// Whether a database that has applied entry 1 is accepted if the WAL continues with `later_records`.
fn is_accepted(later_records: Vec<Record>) -> bool {
    let castagnoli = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI);
    let mut digest = castagnoli.digest();
    let mut wal = Vec::new();
    // Each record is preceded by its length, and carries the CRC of all data so far.
    for mut record in std::iter::once(entry(1, PUT)).chain(later_records) {
        digest.update(&record.data);
        record.crc = digest.clone().finalize();
        wal.extend(u64::try_from(record.encoded_len()).unwrap().to_le_bytes());
        wal.extend(record.encode_to_vec());
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("0-0.wal"), wal).unwrap();
    let applied_index = 1;
    check_applied(dir.path(), applied_index).is_ok()
}

#[test]
fn a_database_is_refused_when_the_wal_may_hold_more() {
    let snapshot = |index| record(SNAPSHOT, &SnapshotRecord { index });
    let member_change = Entry {
        kind: super::CONF_CHANGE,
        index: 2,
        ..Entry::default()
    };
    for (case, later_records, should_accept) in [
        ("a read", vec![entry(2, READ)], true),
        ("a write", vec![entry(2, PUT)], false),
        ("a write, then a read", vec![entry(2, PUT), entry(3, READ)], false),
        ("a replaced write", vec![entry(2, PUT), entry(2, READ)], true),
        ("a gap", vec![entry(3, READ)], false),
        ("a change of members", vec![record(ENTRY, &member_change)], false),
        ("a snapshot at the applied index", vec![snapshot(1)], true),
        ("a snapshot from the leader", vec![snapshot(2)], false),
        (
            "an unknown record",
            vec![record(UNKNOWN_RECORD_KIND, &member_change)],
            false,
        ),
    ] {
        assert_eq!(is_accepted(later_records), should_accept, "{case}");
    }
}
