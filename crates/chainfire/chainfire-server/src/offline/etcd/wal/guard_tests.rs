//! Tests that an import of etcd's data directory is refused if it would lose writes that are only in the WAL.

use prost::Message;

use super::{ENTRY, Entry, Record, SNAPSHOT, SnapshotRecord, check_applied};

/// Protobuf field keys for `range` and `put` in `InternalRaftRequest`.
const READ: u8 = 3 << 3 | 2;
const PUT: u8 = 4 << 3 | 2;

fn record(kind: i64, data: &impl Message) -> Record {
    Record {
        kind,
        crc: 0,
        data: data.encode_to_vec().into(),
    }
}

fn entry(index: u64, request: u8) -> Record {
    let data = vec![request, 0].into();
    record(ENTRY, &Entry { kind: 0, index, data })
}

/// Whether a database that has applied entry 1 is accepted if the WAL continues with `later_records`.
fn is_accepted(later_records: Vec<Record>) -> bool {
    let castagnoli = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI);
    let mut digest = castagnoli.digest();
    let mut wal = Vec::new();
    for mut record in std::iter::once(entry(1, PUT)).chain(later_records) {
        digest.update(&record.data);
        record.crc = digest.clone().finalize();
        wal.extend(u64::try_from(record.encoded_len()).unwrap().to_le_bytes());
        wal.extend(record.encode_to_vec());
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("0-0.wal"), wal).unwrap();
    check_applied(dir.path(), 1).is_ok()
}

#[test]
fn a_database_is_refused_when_the_wal_may_hold_more() {
    let snapshot = |index| record(SNAPSHOT, &SnapshotRecord { index });
    let member_change = Entry {
        kind: super::CONF_CHANGE,
        index: 2,
        ..Entry::default()
    };
    for (case, later_records, expected) in [
        ("a read", vec![entry(2, READ)], true),
        ("a write", vec![entry(2, PUT)], false),
        ("a write, then a read", vec![entry(2, PUT), entry(3, READ)], false),
        ("a replaced write", vec![entry(2, PUT), entry(2, READ)], true),
        ("a gap", vec![entry(3, READ)], false),
        ("a change of members", vec![record(ENTRY, &member_change)], false),
        ("a snapshot at the applied index", vec![snapshot(1)], true),
        ("a snapshot from the leader", vec![snapshot(2)], false),
        ("an unknown record", vec![record(9, &member_change)], false),
    ] {
        assert_eq!(is_accepted(later_records), expected, "{case}");
    }
}
