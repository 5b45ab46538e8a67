//! Protobuf records stored in the Raft log and in the engine.
//!
//! Fields may only be added, with new tags. The next release replays this release's log, and both run side by
//! side during an upgrade.
//!
//! As in etcd, an event's position is a pair: the store's revision (`main`), and the event's place among the
//! changes of that revision (`sub`).

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{Event, EventKind, EventRevision, KeyValue, OpError, SavedLease, Version, error};

use crate::{
    auth::record::{AuthRecord, CallerRecord},
    state::members::MembersEntry,
};

/// A command in the Raft log.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LogRecord {
    #[prost(oneof = "LogBody", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub(crate) body: Option<LogBody>,
    #[prost(message, optional, tag = "20")]
    pub(crate) caller: Option<CallerRecord>,
}

// The first byte of an encoded record is the protobuf key of its body: the tag, and wire type 2.
const PUT_KEY: u8 = (1 << 3) | 2;
const DELETE_KEY: u8 = (2 << 3) | 2;
const TXN_KEY: u8 = (3 << 3) | 2;

impl LogRecord {
    /// Whether an encoded record is a put.
    pub(crate) fn is_put(encoded: &[u8]) -> bool {
        encoded.first() == Some(&PUT_KEY)
    }
}

/// Whether an encoded [`LogRecord`] may change the result of a lease's renewal. Changes of keys do not.
pub fn affects_renewals(encoded: &[u8]) -> bool {
    !matches!(encoded.first(), Some(&(PUT_KEY | DELETE_KEY | TXN_KEY)))
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum LogBody {
    #[prost(message, tag = "1")]
    Put(pb::PutRequest),
    #[prost(message, tag = "2")]
    Delete(pb::DeleteRangeRequest),
    #[prost(message, tag = "3")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "4")]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = "5")]
    Grant(pb::LeaseGrantRequest),
    #[prost(message, tag = "6")]
    Revoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "7")]
    Expire(ExpireLeases),
    #[prost(message, tag = "8")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "10")]
    Checkpoint(CheckpointLeases),
    #[prost(message, tag = "11")]
    Members(MembersEntry),
    #[prost(message, tag = "9")]
    Auth(AuthRecord),
    /// Restarts the running state hash on every member (see `crate::peer::consistency`).
    #[prost(message, tag = "12")]
    RestartDigest(RestartDigest),
}

/// Has no fields, because only the entry's log index matters.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestartDigest {}

/// Revokes leases that expired on the clock of the leader of `term`.
///
/// The entry is ignored if it is committed in another term, because the next leader has restarted every
/// lease's timer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExpireLeases {
    #[prost(int64, repeated, tag = "1")]
    pub(crate) ids: Vec<i64>,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Log index of each lease's grant; see `chainfire_core::Lease::generation`. Empty if the leader ran an earlier
    /// release.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) grant_indexes: Vec<u64>,
}

/// Stores the remaining TTL of leases, as measured by the leader of `term`, for the next leader.
///
/// The entry is ignored if it is committed in another term, because that term's leader started its timers
/// from the values stored when it took over.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CheckpointLeases {
    #[prost(int64, repeated, tag = "1")]
    pub(crate) ids: Vec<i64>,
    /// Remaining seconds for each id. 0 clears the checkpoint.
    #[prost(int64, repeated, tag = "2")]
    pub remaining_s: Vec<i64>,
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// As in [`ExpireLeases`].
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) grant_indexes: Vec<u64>,
}

/// Encodes a lease for the `leases` keyspace as big-endian 64-bit words: the TTL, the checkpointed remaining
/// TTL (0 means the full TTL), and the log index of the grant (`generation`).
///
/// The earliest releases wrote only the first word. The grant index is 0, and is left out, for a lease that
/// was granted before every member supported it.
pub(crate) fn encode_lease(lease: &SavedLease) -> Vec<u8> {
    let mut value = [lease.ttl_s.to_be_bytes(), lease.remaining_s.to_be_bytes()].concat();
    if lease.generation != 0 {
        value.extend(lease.generation.to_be_bytes());
    }
    value
}

/// Decodes a lease written by any release. Returns `None` if it is malformed.
pub fn decode_lease(id: i64, value: &[u8]) -> Option<SavedLease> {
    let (words, remainder) = value.as_chunks::<8>();
    if !remainder.is_empty() {
        return None;
    }
    // A word that was not written counts as 0.
    let zero = &[0_u8; 8];
    let (ttl_s, remaining_s, grant_index) = match words {
        [ttl_s] => (ttl_s, zero, zero),
        [ttl_s, remaining_s] => (ttl_s, remaining_s, zero),
        [ttl_s, remaining_s, grant_index] => (ttl_s, remaining_s, grant_index),
        _ => return None,
    };
    Some(SavedLease {
        id,
        generation: u64::from_be_bytes(*grant_index),
        ttl_s: i64::from_be_bytes(*ttl_s),
        remaining_s: i64::from_be_bytes(*remaining_s),
    })
}

/// The state machine's reply, passed from the Raft thread to the waiting request in the same process. It is
/// never stored.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReplyRecord {
    #[prost(oneof = "ReplyBody", tags = "1, 2, 3, 4, 5, 6, 7, 15")]
    pub(crate) body: Option<ReplyBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ReplyBody {
    /// The command was rejected. Holds the error's index in [`error::TABLE`].
    #[prost(uint32, tag = "1")]
    Refused(u32),
    #[prost(message, tag = "2")]
    Put(pb::PutResponse),
    #[prost(message, tag = "3")]
    Delete(pb::DeleteRangeResponse),
    #[prost(message, tag = "4")]
    Txn(pb::TxnResponse),
    #[prost(message, tag = "5")]
    Granted(pb::LeaseGrantResponse),
    /// Success without a payload. Holds the store's revision after the command.
    #[prost(int64, tag = "6")]
    Done(i64),
    #[prost(message, tag = "7")]
    Alarms(pb::AlarmResponse),
    #[prost(message, tag = "15")]
    Token(TokenReply),
}

/// The reply to a successful authentication.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TokenReply {
    #[prost(string, tag = "1")]
    pub token: String,
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

impl ReplyBody {
    /// Encodes an error as its index in [`error::TABLE`]. An error that is not listed gets an invalid index.
    pub(crate) fn refused(error: OpError) -> ReplyBody {
        let row = error::TABLE.iter().position(|(listed, _, _)| *listed == error);
        let error_index = row.and_then(|row| u32::try_from(row).ok());
        ReplyBody::Refused(error_index.unwrap_or(u32::MAX))
    }

    /// Decodes the index in [`ReplyBody::Refused`]. An invalid index becomes [`OpError::Corrupt`].
    pub fn error(error_index: u32) -> OpError {
        let row = usize::try_from(error_index)
            .ok()
            .and_then(|error_index| error::TABLE.get(error_index));
        row.map_or(OpError::Corrupt, |(error, _, _)| *error)
    }
}

/// One event in the `revisions` keyspace, keyed by `encode_revision`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EventRecord {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    #[prost(int64, tag = "3")]
    pub create_revision: i64,
    /// 0 marks a deletion.
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(int64, tag = "5")]
    pub lease: i64,
    /// Revision of the version that this event replaced, or 0 if there was none.
    #[prost(int64, tag = "6")]
    pub(crate) prev_main: i64,
    #[prost(uint32, tag = "7")]
    pub(crate) prev_sub: u32,
}

impl EventRecord {
    pub fn from_event(event: &Event) -> EventRecord {
        EventRecord {
            key: event.kv.key.clone(),
            value: event.kv.value.clone(),
            create_revision: event.kv.create_revision,
            version: event.kv.version,
            lease: event.kv.lease,
            prev_main: event.prev.map_or(0, |position| position.main),
            prev_sub: event.prev.map_or(0, |position| position.sub),
        }
    }

    pub fn into_event(self, position: EventRevision) -> Event {
        let kind = if self.version == 0 {
            EventKind::Delete
        } else {
            EventKind::Put
        };
        let prev = (self.prev_main != 0).then_some(EventRevision {
            main: self.prev_main,
            sub: self.prev_sub,
        });
        let kv = KeyValue {
            key: self.key,
            create_revision: self.create_revision,
            mod_revision: position.main,
            version: self.version,
            value: self.value,
            lease: self.lease,
        };
        Event { kind, kv, prev }
    }
}

/// The current version of a live key. Stored in the `keys` keyspace under the key itself.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct KeyRecord {
    #[prost(int64, tag = "1")]
    pub(crate) main: i64,
    #[prost(uint32, tag = "2")]
    pub(crate) sub: u32,
    #[prost(int64, tag = "3")]
    pub(crate) create_revision: i64,
    #[prost(int64, tag = "4")]
    pub(crate) version: i64,
    #[prost(int64, tag = "5")]
    pub(crate) lease: i64,
}

impl KeyRecord {
    pub(crate) fn from_version(version: &Version) -> KeyRecord {
        KeyRecord {
            main: version.revision.main,
            sub: version.revision.sub,
            create_revision: version.create_revision,
            version: version.version,
            lease: version.lease,
        }
    }

    pub(crate) fn version(self) -> Version {
        Version {
            revision: EventRevision {
                main: self.main,
                sub: self.sub,
            },
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// One version of a key. Stored in the `history` keyspace under [`crate::state::layout::history_key`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HistoryRecord {
    #[prost(int64, tag = "1")]
    pub(crate) create_revision: i64,
    /// 0 marks a deletion.
    #[prost(int64, tag = "2")]
    pub(crate) version: i64,
    #[prost(int64, tag = "3")]
    pub(crate) lease: i64,
    #[prost(fixed32, tag = "4")]
    pub(crate) value_crc: u32,
    #[prost(uint32, tag = "5")]
    pub(crate) value_bytes: u32,
}

impl HistoryRecord {
    pub(crate) fn from_event(event: &Event) -> HistoryRecord {
        HistoryRecord {
            create_revision: event.kv.create_revision,
            version: event.kv.version,
            lease: event.kv.lease,
            value_crc: crc32fast::hash(&event.kv.value),
            value_bytes: u32::try_from(event.kv.value.len()).unwrap_or(u32::MAX),
        }
    }

    pub(crate) fn version(self, position: EventRevision) -> Version {
        Version {
            revision: position,
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// Store-wide metadata. Stored in the `meta` keyspace under `META_KEY`, and written with every batch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MetaRecord {
    /// Index of the last applied log entry.
    #[prost(uint64, tag = "1")]
    pub applied: u64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The oldest readable revision, or -1 before the first compaction.
    #[prost(int64, tag = "3")]
    pub compacted: i64,
    /// The storage layout; see [`crate::state::migrate::LAYOUT`].
    #[prost(uint32, tag = "4")]
    pub layout: u32,
    /// Logical bytes of all events ever stored, including the `ReclaimRecord::freed_bytes` that have been
    /// reclaimed.
    #[prost(uint64, tag = "5")]
    pub stored_bytes: u64,
    /// The running hash of the state after entry `applied`. Members compare it to detect divergence.
    #[prost(fixed64, tag = "6")]
    pub digest: u64,
    /// Log index after which the running hash started. Two hashes are comparable only if they started at the
    /// same index.
    #[prost(uint64, tag = "7")]
    pub digest_since: u64,
    #[prost(message, repeated, tag = "8")]
    pub alarms: Vec<AlarmRecord>,
}

/// An active alarm.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AlarmRecord {
    /// As in etcd's `AlarmType`.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub member: u64,
}

/// Key of a [`MetaRecord`] in keyspace `meta`.
pub(crate) const META_KEY: &[u8] = b"state";

/// The reclaimer's progress. Stored in the `meta` keyspace under [`RECLAIM_KEY`], and written with every
/// batch of deletions.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReclaimRecord {
    /// The highest compacted revision whose space has been fully reclaimed.
    #[prost(int64, tag = "1")]
    pub(crate) done: i64,
    /// The position in `revisions` at which the scan resumes.
    #[prost(int64, tag = "2")]
    pub(crate) next_main: i64,
    #[prost(uint32, tag = "3")]
    pub(crate) next_sub: u32,
    /// Total logical bytes reclaimed so far.
    #[prost(uint64, tag = "4")]
    pub(crate) freed_bytes: u64,
    /// The compacted revision at which the current pass over the events ends. No pass is in progress if
    /// `target <= done`. A compaction during a pass does not move the target; it waits for the next pass.
    #[prost(int64, tag = "5")]
    pub(crate) target: i64,
}

/// Key of a [`ReclaimRecord`].
pub(crate) const RECLAIM_KEY: &[u8] = b"reclaim";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_read_as_any_release_wrote_them() {
        let lease = |remaining_s, grant_index| SavedLease {
            id: 7,
            generation: grant_index,
            ttl_s: 60,
            remaining_s,
        };
        for (bytes, lease) in [(24, lease(15, 9)), (16, lease(15, 0))] {
            let value = encode_lease(&lease);
            assert_eq!(value.len(), bytes);
            assert_eq!(decode_lease(7, &value), Some(lease));
        }
        // The earliest releases wrote only the TTL.
        assert_eq!(decode_lease(7, &60_i64.to_be_bytes()), Some(lease(0, 0)));
        for bad in [&b""[..], b"1234567", b"123456789"] {
            assert_eq!(decode_lease(7, bad), None, "{bad:?}");
        }
    }

    #[test]
    fn records_are_classified_without_decoding() {
        for (body, is_put, affects) in [
            (LogBody::Put(pb::PutRequest::default()), true, false),
            (LogBody::Delete(pb::DeleteRangeRequest::default()), false, false),
            (LogBody::Txn(pb::TxnRequest::default()), false, false),
            (LogBody::Grant(pb::LeaseGrantRequest::default()), false, true),
            (LogBody::Revoke(pb::LeaseRevokeRequest::default()), false, true),
            (LogBody::Expire(ExpireLeases::default()), false, true),
            (LogBody::Checkpoint(CheckpointLeases::default()), false, true),
        ] {
            let record = LogRecord {
                body: Some(body),
                caller: Some(CallerRecord::default()),
            };
            let encoded = prost::Message::encode_to_vec(&record);
            assert_eq!(LogRecord::is_put(&encoded), is_put);
            assert_eq!(affects_renewals(&encoded), affects);
        }
    }

    #[test]
    fn every_error_round_trips() {
        for (error, _, _) in error::TABLE {
            let ReplyBody::Refused(error_index) = ReplyBody::refused(*error) else {
                unreachable!("expected a `Refused` reply")
            };
            assert_eq!(ReplyBody::error(error_index), *error);
        }
    }
}
