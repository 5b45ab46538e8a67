//! Imports an etcd snapshot into a member's empty tables: history, leases, users and roles. Members and
//! alarms are not imported.

use std::path::Path;

use chainfire_core::{auth::AuthChange, storage::RevisionStore};
use chainfire_member::state::{
    error::StorageError, migrate::LAYOUT, record::MetaRecord, storage::EngineStore, tables::Tables,
};

use super::{
    bolt_reader::ReadError,
    snapshot::{Snapshot, to_backup_error},
};
use crate::offline::backup::BackupError;

/// Logical bytes written in one batch.
const BATCH_BYTES: u64 = 1 << 20;

/// Imports a snapshot, which the caller must have verified.
pub(crate) fn import(path: &Path, tables: &Tables) -> Result<(), BackupError> {
    fill_tables(path, tables).map_err(|error| to_backup_error(path, error))
}

fn fill_tables(path: &Path, tables: &Tables) -> Result<(), ReadError> {
    let store_error = |error: StorageError| ReadError::Content(format!("storing it failed: {error}"));
    let snapshot = Snapshot::open(path)?;
    let stored_bytes = 0;
    let mut store = EngineStore::new(tables.clone(), stored_bytes);
    // No reclaim progress is stored, so the member will finish any compaction that etcd had only started.
    let mut meta = MetaRecord {
        compacted: snapshot.compacted()?,
        layout: LAYOUT,
        ..MetaRecord::default()
    };
    let (revision, _key_count) = snapshot.visit_events(&mut |at, event| {
        store.put(at, &event).map_err(store_error)?;
        let uncommitted_bytes = store.stored_bytes() - meta.stored_bytes;
        if uncommitted_bytes >= BATCH_BYTES {
            meta.stored_bytes = store.stored_bytes();
            store.commit(&meta).map_err(store_error)?;
        }
        Ok(())
    })?;
    for lease in snapshot.leases()? {
        store.put_lease(&lease);
    }
    let auth = snapshot.auth()?;
    // The store writes auth records as changes, so list everything as changed.
    let users = auth.users().map(|user| AuthChange::User(user.name.clone()));
    let roles = auth.roles().map(|role| AuthChange::Role(role.name.clone()));
    let changes: Vec<_> = users.chain(roles).chain([AuthChange::Settings]).collect();
    store.put_auth(&auth, &changes);
    meta.revision = revision;
    meta.stored_bytes = store.stored_bytes();
    store.commit(&meta).map_err(store_error)
}
