//! Imports an etcd snapshot into a member's empty tables: history, leases, users and roles. Members and
//! alarms are not imported.

use std::path::Path;

use chainfire_core::{auth::AuthChange, storage::RevisionStore};
use chainfire_member::state::{
    error::StorageError, migrate::LAYOUT, record::MetaRecord, storage::EngineStore, tables::Tables,
};

use super::{
    bolt_reader::ReadError,
    snapshot::{Snapshot, explain},
};
use crate::offline::backup::BackupError;

/// Logical bytes written in one batch.
const BATCH_BYTES: u64 = 1 << 20;

/// Imports a snapshot, which the caller must have verified.
pub(crate) fn import(path: &Path, tables: &Tables) -> Result<(), BackupError> {
    fill(path, tables).map_err(|error| explain(path, error))
}

fn fill(path: &Path, tables: &Tables) -> Result<(), ReadError> {
    let failed = |error: StorageError| ReadError::Content(format!("storing it failed: {error}"));
    let snapshot = Snapshot::open(path)?;
    let mut store = EngineStore::new(tables.clone(), 0);
    // No reclaim progress is stored, so the member will finish any compaction that etcd had only started.
    let mut meta = MetaRecord {
        compacted: snapshot.compacted()?,
        layout: LAYOUT,
        ..MetaRecord::default()
    };
    let (revision, _) = snapshot.events(&mut |at, event| {
        store.put(at, &event).map_err(failed)?;
        if store.stored_bytes() >= meta.stored_bytes + BATCH_BYTES {
            meta.stored_bytes = store.stored_bytes();
            store.commit(&meta).map_err(failed)?;
        }
        Ok(())
    })?;
    for lease in snapshot.leases()? {
        store.put_lease(&lease);
    }
    let auth = snapshot.auth()?;
    let users = auth.users().map(|user| AuthChange::User(user.name.clone()));
    let roles = auth.roles().map(|role| AuthChange::Role(role.name.clone()));
    let changes: Vec<_> = users.chain(roles).chain([AuthChange::Settings]).collect();
    store.put_auth(&auth, &changes);
    meta.revision = revision;
    meta.stored_bytes = store.stored_bytes();
    store.commit(&meta).map_err(failed)
}
