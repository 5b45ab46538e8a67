//! The records in the Raft log and in the engine. Fields are only added, with new numbers: the next release replays this
//! release's log, and both run side by side during an upgrade.

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{Event, EventKind, KeyValue, OpError, Point, SavedLease, Version, error};

use crate::{
    auth::record::{AuthRecord, CallerRecord},
    state::members::MembersEntry,
};

/// A command in the log.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LogRecord {
    #[prost(oneof = "LogBody", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub(crate) body: Option<LogBody>,
    #[prost(message, optional, tag = "20")]
    pub(crate) caller: Option<CallerRecord>,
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
    /// The running hash begins anew here on every member (see `crate::peer::consistency`).
    #[prost(message, tag = "12")]
    RestartDigest(RestartDigest),
}

/// Nothing but the place of its entry.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestartDigest {}

/// Leases that ran out by the clock of the leader of `term`. In another term it is void: the next leader has given
/// every lease its full time again.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExpireLeases {
    #[prost(int64, repeated, tag = "1")]
    pub(crate) ids: Vec<i64>,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Which lease of each id it was, see `chainfire_core::Lease::life`; none: an earlier release's leader.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) lives: Vec<u64>,
}

/// What is left of leases by the clock of the leader of `term`, for the leader after it. In another term it is void:
/// that leader has counted on from what was stored when its term began.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CheckpointLeases {
    #[prost(int64, repeated, tag = "1")]
    pub(crate) ids: Vec<i64>,
    /// Seconds, one for each id; 0 clears what is stored.
    #[prost(int64, repeated, tag = "2")]
    pub remaining_s: Vec<i64>,
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// As in [`ExpireLeases`].
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) lives: Vec<u64>,
}

/// A lease in keyspace `leases`: time to live, then what is left of it for the next leader (0: all), then which lease of
/// its id it is, big endian. The earliest releases wrote the first only; the third stands only where every member
/// understands it.
pub(crate) fn lease_value(lease: &SavedLease) -> Vec<u8> {
    let mut value = [lease.ttl_s.to_be_bytes(), lease.remaining_s.to_be_bytes()].concat();
    if lease.life != 0 {
        value.extend(lease.life.to_be_bytes());
    }
    value
}

/// A stored lease.
pub fn value_lease(id: i64, value: &[u8]) -> Option<SavedLease> {
    let (words, []) = value.as_chunks::<8>() else {
        return None;
    };
    let (ttl_s, remaining_s, life) = match words {
        [ttl_s] => (ttl_s, &[0; 8], &[0; 8]),
        [ttl_s, remaining_s] => (ttl_s, remaining_s, &[0; 8]),
        [ttl_s, remaining_s, life] => (ttl_s, remaining_s, life),
        _ => return None,
    };
    Some(SavedLease {
        id,
        life: u64::from_be_bytes(*life),
        ttl_s: i64::from_be_bytes(*ttl_s),
        remaining_s: i64::from_be_bytes(*remaining_s),
    })
}

/// The state machine's answer, from the Raft thread to the waiting call of the same process; never stored.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReplyRecord {
    #[prost(oneof = "ReplyBody", tags = "1, 2, 3, 4, 5, 6, 7, 15")]
    pub(crate) body: Option<ReplyBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ReplyBody {
    /// Place in [`error::TABLE`].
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
    /// Done; the store's revision afterwards.
    #[prost(int64, tag = "6")]
    Done(i64),
    #[prost(message, tag = "7")]
    Alarms(pb::AlarmResponse),
    #[prost(message, tag = "15")]
    Token(TokenReply),
}

/// A token was given out.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TokenReply {
    #[prost(string, tag = "1")]
    pub token: String,
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

impl ReplyBody {
    pub(crate) fn refused(error: OpError) -> ReplyBody {
        let place = error::TABLE.iter().position(|(row, _, _)| *row == error);
        ReplyBody::Refused(
            place
                .and_then(|place| u32::try_from(place).ok())
                .unwrap_or(u32::MAX),
        )
    }

    pub fn error(place: u32) -> OpError {
        let row = usize::try_from(place)
            .ok()
            .and_then(|place| error::TABLE.get(place));
        row.map_or(OpError::Corrupt, |(error, _, _)| *error)
    }
}

/// One change, in keyspace `revisions`, under `point_key`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EventRecord {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    #[prost(int64, tag = "3")]
    pub create_revision: i64,
    /// 0: a deletion.
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(int64, tag = "5")]
    pub lease: i64,
    /// Where the version that it replaced stands; 0: there was none.
    #[prost(int64, tag = "6")]
    pub(crate) prev_main: i64,
    #[prost(uint32, tag = "7")]
    pub(crate) prev_sub: u32,
}

impl EventRecord {
    pub fn of(event: &Event) -> EventRecord {
        EventRecord {
            key: event.kv.key.clone(),
            value: event.kv.value.clone(),
            create_revision: event.kv.create_revision,
            version: event.kv.version,
            lease: event.kv.lease,
            prev_main: event.prev.map_or(0, |at| at.main),
            prev_sub: event.prev.map_or(0, |at| at.sub),
        }
    }

    pub fn event(self, at: Point) -> Event {
        let kind = if self.version == 0 {
            EventKind::Delete
        } else {
            EventKind::Put
        };
        let prev = (self.prev_main != 0).then_some(Point {
            main: self.prev_main,
            sub: self.prev_sub,
        });
        let kv = KeyValue {
            key: self.key,
            create_revision: self.create_revision,
            mod_revision: at.main,
            version: self.version,
            value: self.value,
            lease: self.lease,
        };
        Event { kind, kv, prev }
    }
}

/// The current version of a live key, in keyspace `keys`, under the key itself.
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
    pub(crate) fn of(version: &Version) -> KeyRecord {
        KeyRecord {
            main: version.at.main,
            sub: version.at.sub,
            create_revision: version.create_revision,
            version: version.version,
            lease: version.lease,
        }
    }

    pub(crate) fn version(self) -> Version {
        Version {
            at: Point {
                main: self.main,
                sub: self.sub,
            },
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// A version of a key, in keyspace `history`, under [`crate::state::layout::history_key`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HistoryRecord {
    #[prost(int64, tag = "1")]
    pub(crate) create_revision: i64,
    /// 0: a deletion.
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
    pub(crate) fn of(event: &Event) -> HistoryRecord {
        HistoryRecord {
            create_revision: event.kv.create_revision,
            version: event.kv.version,
            lease: event.kv.lease,
            value_crc: crc32fast::hash(&event.kv.value),
            value_bytes: u32::try_from(event.kv.value.len()).unwrap_or(u32::MAX),
        }
    }

    pub(crate) fn version(self, at: Point) -> Version {
        Version {
            at,
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// Everything that is not a change or a lease, in keyspace `meta` under `META_KEY`, written with every batch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MetaRecord {
    #[prost(uint64, tag = "1")]
    pub applied: u64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(int64, tag = "3")]
    pub compacted: i64,
    /// Which keyspaces are complete; see [`crate::state::migrate::LAYOUT`].
    #[prost(uint32, tag = "4")]
    pub layout: u32,
    /// Logical bytes of all events ever stored; those of `ReclaimRecord::freed_bytes` are gone again.
    #[prost(uint64, tag = "5")]
    pub stored_bytes: u64,
    /// Running hash after `applied`.
    #[prost(fixed64, tag = "6")]
    pub digest: u64,
    /// Log index after which the running hash began; hashes are comparable only where this is the same.
    #[prost(uint64, tag = "7")]
    pub digest_since: u64,
    #[prost(message, repeated, tag = "8")]
    pub alarms: Vec<AlarmRecord>,
}

/// An alarm that is on.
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

/// How far the reclaiming of space is, in keyspace `meta` under [`RECLAIM_KEY`], written with every batch of it.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReclaimRecord {
    /// Compacted revision whose space is completely given back.
    #[prost(int64, tag = "1")]
    pub(crate) done: i64,
    /// Where the walk through `revisions` goes on.
    #[prost(int64, tag = "2")]
    pub(crate) next_main: i64,
    #[prost(uint32, tag = "3")]
    pub(crate) next_sub: u32,
    /// Logical bytes given back ever.
    #[prost(uint64, tag = "4")]
    pub(crate) freed_bytes: u64,
    /// Compacted revision that the walk under way goes to; not beyond `done`: none is under way. A compaction
    /// meanwhile waits for the next walk, which begins with the changes of this revision again.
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
        let lease = |remaining_s, life| SavedLease {
            id: 7,
            life,
            ttl_s: 60,
            remaining_s,
        };
        for (bytes, lease) in [(24, lease(15, 9)), (16, lease(15, 0))] {
            let value = lease_value(&lease);
            assert_eq!((value.len(), value_lease(7, &value)), (bytes, Some(lease)));
        }
        assert_eq!(value_lease(7, &60_i64.to_be_bytes()), Some(lease(0, 0)));
        for bad in [&b""[..], b"1234567", b"123456789"] {
            assert_eq!(value_lease(7, bad), None, "{bad:?}");
        }
    }

    #[test]
    fn every_refusal_comes_back() {
        for (error, _, _) in error::TABLE {
            let ReplyBody::Refused(place) = ReplyBody::refused(*error) else {
                unreachable!("it is a refusal")
            };
            assert_eq!(ReplyBody::error(place), *error);
        }
    }
}
