//! etcd's bbolt buckets and record types, and conversions to and from Chainfire's types.

use bytes::Bytes;
use chainfire_client::wire::{authpb, mvccpb};
use chainfire_core::{Event, EventKind, EventRevision, KeyValue};
use prost::Message;

// The buckets. Each arrow gives a bucket's key and value.
/// Revision -> `mvccpb.KeyValue`.
pub(super) const KEYS: &str = "key";
pub(super) const META: &str = "meta";
/// Big-endian id -> [`Lease`].
pub(super) const LEASES: &str = "lease";
pub(super) const AUTH: &str = "auth";
/// Name -> [`User`].
pub(super) const USERS: &str = "authUsers";
/// Name -> [`Role`].
pub(super) const ROLES: &str = "authRoles";
/// Hexadecimal id -> JSON.
pub(super) const MEMBERS: &str = "members";
pub(super) const CLUSTER: &str = "cluster";
pub(super) const ALARMS: &str = "alarm";
pub(super) const REMOVED_MEMBERS: &str = "members_removed";

// Keys in the `meta` bucket. etcd resumes a scheduled compaction at its next start, so an import treats it
// like a finished one.
pub(super) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
pub(super) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
pub(super) const RAFT_INDEX: &[u8] = b"consistent_index";
pub(super) const RAFT_TERM: &[u8] = b"term";
pub(super) const RAFT_MEMBERS: &[u8] = b"confState";
/// Written by etcd 3.6 and later.
pub(super) const STORAGE_VERSION: &[u8] = b"storageVersion";
// Keys in `auth` and `cluster`.
pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";
pub(super) const CLUSTER_VERSION: &[u8] = b"clusterVersion";

/// Suffix of a revision key that marks a deletion.
const TOMBSTONE: u8 = b't';

#[derive(Clone, PartialEq, Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl_s: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct User {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) password: Bytes,
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<authpb::UserAddOptions>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Role {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) permissions: Vec<authpb::Permission>,
}

/// Encodes a revision as `main u64 | '_' | sub u64`, big-endian.
pub(super) fn encode_revision(at: EventRevision) -> Vec<u8> {
    [&at.main.to_be_bytes()[..], b"_", &u64::from(at.sub).to_be_bytes()].concat()
}

/// Decodes a revision key. Also returns whether it marks a deletion.
pub(super) fn decode_revision(key: &[u8]) -> Option<(EventRevision, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, suffix) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let at = EventRevision {
        main: i64::from_be_bytes(*main),
        sub: u32::try_from(u64::from_be_bytes(*sub)).ok()?,
    };
    if at.main < 0 {
        return None;
    }
    let is_deletion = match suffix {
        [] => false,
        [TOMBSTONE] => true,
        _ => return None,
    };
    Some((at, is_deletion))
}

/// Encodes an event as a key and value of the [`KEYS`] bucket.
pub(super) fn encode_event(at: EventRevision, event: Event) -> (Vec<u8>, Vec<u8>) {
    let mut key = encode_revision(at);
    let kv = event.kv;
    let message = match event.kind {
        EventKind::Delete => {
            key.push(TOMBSTONE);
            mvccpb::KeyValue {
                key: kv.key,
                ..mvccpb::KeyValue::default()
            }
        }
        EventKind::Put => mvccpb::KeyValue {
            key: kv.key,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: kv.value,
            lease: kv.lease,
        },
    };
    (key, message.encode_to_vec())
}

/// Decodes an event, leaving `prev` unset. The event's key may be empty, because `etcdutl snapshot restore
/// --bump-revision` writes such an event.
pub(super) fn decode_event(key: &[u8], value: Bytes) -> Option<(EventRevision, Event)> {
    let (at, is_deletion) = decode_revision(key)?;
    let message = mvccpb::KeyValue::decode(value).ok()?;
    let mut kv = KeyValue {
        key: message.key,
        mod_revision: at.main,
        ..KeyValue::default()
    };
    // Only a put of a real key has more fields.
    if !is_deletion && !kv.key.is_empty() {
        if message.version < 1 || message.mod_revision != at.main {
            return None;
        }
        kv.create_revision = message.create_revision;
        kv.version = message.version;
        kv.value = message.value;
        kv.lease = message.lease;
    }
    let kind = if is_deletion {
        EventKind::Delete
    } else {
        EventKind::Put
    };
    Some((at, Event { kind, kv, prev: None }))
}
