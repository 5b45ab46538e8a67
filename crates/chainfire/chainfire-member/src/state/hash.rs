//! Checksums of the stored state, for comparing members. They do not depend on how much of the compacted
//! history a member has already deleted from storage.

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
///
/// The outer error is a storage failure. The inner error means that the requested revision is out of range.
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
    // In etcd's notation, the range from `\0` to `\0` covers every key.
    let all_keys = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let mut current_key = Vec::new();
    // The current key's latest version so far at or before `compacted`. It is hashed only once the scan has
    // passed all such versions.
    let mut base_version: Option<KeyVersion> = None;
    // The scan is ordered by key, then by revision. Keys are in their escaped, stored form.
    tables.versions_in(snapshot, &all_keys, &mut |key, position, record| {
        if current_key != key {
            add_if_live(digest, &current_key, base_version.take());
            current_key.clear();
            current_key.extend_from_slice(key);
        }
        if position.main <= compacted {
            base_version = Some((position, record));
        } else if position.main <= revision {
            add_if_live(digest, &current_key, base_version.take());
            add_version(digest, &current_key, (position, record));
        }
    })?;
    add_if_live(digest, &current_key, base_version);
    Ok(())
}

/// One version of a key, with the revision that wrote it.
type KeyVersion = (EventRevision, HistoryRecord);

fn add_version(digest: &mut Digest, key: &[u8], version: KeyVersion) {
    let (position, record) = version;
    digest.add_version(key, &record.version(position), record.value_crc);
}

/// Adds `version` to the digest, unless it is absent or a deletion.
fn add_if_live(digest: &mut Digest, key: &[u8], version: Option<KeyVersion>) {
    let Some((position, record)) = version else {
        return;
    };
    let is_deletion = record.version == 0;
    if !is_deletion {
        add_version(digest, key, (position, record));
    }
}
