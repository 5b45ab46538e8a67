//! Checksums of the stored state, for comparing members. They do not depend on how much space a member has reclaimed.

use std::ops::Bound;

use bytes::Bytes;
use chainfire_core::{Digest, Effect, EventRevision, KeyRange};
use kv_engine::Snapshot;

use crate::state::{
    error::StorageError,
    record::{HistoryRecord, MetaRecord},
    tables::Tables,
};

/// A checksum and the range of revisions that it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateChecksum {
    pub hash: u32,
    pub revision: i64,
    pub compacted: i64,
}

/// The reason why a revision cannot be hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashRevisionError {
    Future,
    Compacted,
}

/// Hashes all key versions that are readable from the compacted revision up to `revision`. A revision of 0
/// means the latest.
pub fn hash_kv(
    tables: &Tables,
    revision: i64,
) -> Result<Result<StateChecksum, HashRevisionError>, StorageError> {
    let snapshot = tables.engine.snapshot()?;
    let meta = meta(tables, &snapshot)?;
    let revision = if revision <= 0 { meta.revision } else { revision };
    if revision > meta.revision {
        return Ok(Err(HashRevisionError::Future));
    }
    if revision < meta.compacted {
        return Ok(Err(HashRevisionError::Compacted));
    }
    let mut digest = Digest::default();
    add_versions(tables, &snapshot, revision, meta.compacted, &mut digest)?;
    Ok(Ok(StateChecksum {
        hash: digest.folded(),
        revision,
        compacted: meta.compacted,
    }))
}

/// Hashes the key versions, leases, auth records and alarms.
pub fn hash_all(tables: &Tables) -> Result<StateChecksum, StorageError> {
    let snapshot = tables.engine.snapshot()?;
    let meta = meta(tables, &snapshot)?;
    let mut digest = Digest::default();
    add_versions(tables, &snapshot, meta.revision, meta.compacted, &mut digest)?;
    for lease in tables.leases_in(&snapshot)? {
        let numbers = [lease.id, lease.ttl_s, lease.remaining_s];
        digest.add(Effect::LeaseGranted, &numbers, &[]);
    }
    for pair in snapshot.range(&tables.auth, (Bound::Unbounded, Bound::Unbounded))? {
        let (key, record) = pair?;
        digest.add(Effect::Auth, &[], &[&key, &record]);
    }
    for alarm in &meta.alarms {
        let numbers = [i64::from(alarm.kind), alarm.member.cast_signed()];
        digest.add(Effect::Alarms, &numbers, &[]);
    }
    Ok(StateChecksum {
        hash: digest.folded(),
        revision: meta.revision,
        compacted: meta.compacted,
    })
}

/// Returns the stored metadata, or that of an empty store: revision 1, never compacted.
fn meta(tables: &Tables, snapshot: &Snapshot) -> Result<MetaRecord, StorageError> {
    Ok(tables.meta_in(snapshot)?.unwrap_or(MetaRecord {
        revision: 1,
        compacted: -1,
        ..MetaRecord::default()
    }))
}

/// Adds key versions to the digest: each key's latest version at the compacted revision, unless it is a
/// deletion, and all later versions up to `revision`.
///
/// Older versions are skipped, because members may or may not have reclaimed them yet.
fn add_versions(
    tables: &Tables,
    snapshot: &Snapshot,
    revision: i64,
    compacted: i64,
    digest: &mut Digest,
) -> Result<(), StorageError> {
    let all_keys = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let mut key = Vec::new();
    // The current key's latest version so far at or before `compacted`. It is hashed only once the scan has
    // passed all such versions.
    let mut compacted_version: Option<(EventRevision, HistoryRecord)> = None;
    let add = |digest: &mut Digest, key: &[u8], (position, record): (EventRevision, HistoryRecord)| {
        digest.add_version(key, &record.version(position), record.value_crc);
    };
    // Version 0 marks a deletion.
    let is_live = |(_, record): &(EventRevision, HistoryRecord)| record.version != 0;
    tables.versions_in(snapshot, &all_keys, &mut |prefix, position, record| {
        // The scan has reached the next key. `prefix` is that key in its escaped form.
        if key != prefix {
            if let Some(last) = compacted_version.take().filter(is_live) {
                add(digest, &key, last);
            }
            key.clear();
            key.extend_from_slice(prefix);
        }
        if position.main <= compacted {
            compacted_version = Some((position, record));
        } else if position.main <= revision {
            if let Some(last) = compacted_version.take().filter(is_live) {
                add(digest, &key, last);
            }
            add(digest, &key, (position, record));
        }
    })?;
    if let Some(last) = compacted_version.filter(is_live) {
        add(digest, &key, last);
    }
    Ok(())
}
