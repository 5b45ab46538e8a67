//! Replaces the content of keyspaces by filling their next generations and switching to them.
//!
//! An unused generation is deleted, never cleared. fjall journals a `clear` and repeats it at the next start,
//! which would destroy the tables that were ingested since.

use std::collections::BTreeMap;

use bytes::Bytes;
use fjall::KeyspaceCreateOptions;

use super::{Disk, Generation, find_generation};
use crate::error::EngineError;
use crate::keyspace::Keyspace;

/// An import in progress, which writes to the next generation of each keyspace.
pub(crate) struct DiskReplace {
    disk: Disk,
    next_generations: BTreeMap<Keyspace, Generation>,
}

impl std::fmt::Debug for DiskReplace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskReplace")
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

impl Disk {
    /// Starts an import by opening an empty next generation of each keyspace.
    pub(crate) fn begin_replace(&self, keyspaces: &[Keyspace]) -> Result<DiskReplace, EngineError> {
        let _writer = self.lock_writer();
        let handles = self.handles();
        let mut next_generations = BTreeMap::new();
        for keyspace in keyspaces {
            let current_number = find_generation(&handles, keyspace)?.number;
            self.delete_other_generations(keyspace, current_number)?;
            let next = self.open_generation(keyspace, current_number + 1)?;
            next_generations.insert(keyspace.clone(), next);
        }
        Ok(DiskReplace {
            disk: self.clone(),
            next_generations,
        })
    }

    /// Whether a later import has deleted `generation`, and perhaps created another one of the same name. The
    /// caller holds the writer lock.
    fn is_superseded(&self, generation: &Generation) -> bool {
        let db = &self.inner.db;
        let name = generation.handle.name();
        if !db.keyspace_exists(name) {
            return true;
        }
        let registered = db.keyspace(name, KeyspaceCreateOptions::default);
        !registered.is_ok_and(|registered| registered.path() == generation.handle.path())
    }
}

impl DiskReplace {
    pub(crate) fn put(&mut self, name: &str, pairs: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        let mut generations = self.next_generations.iter();
        let Some((_, next)) = generations.find(|(keyspace, _)| keyspace.name() == name) else {
            return Err(EngineError::Import(
                "it has a keyspace that is not being replaced",
            ));
        };
        let _writer = self.disk.lock_writer();
        let mut batch = self.disk.inner.db.batch();
        for (key, value) in pairs {
            batch.insert(&next.handle, key, value);
        }
        batch.commit().map_err(|e| self.disk.error(e))
    }

    /// Switches all keyspaces to their new generations in one batch, and deletes the old generations once
    /// that is durable.
    pub(crate) fn finish(mut self, publish: impl FnOnce(&mut dyn FnMut())) -> Result<(), EngineError> {
        let disk = self.disk.clone();
        let _writer = disk.lock_writer();
        // Take the generations out of `self`, so that `drop` does not delete them.
        let next_generations = std::mem::take(&mut self.next_generations);
        if next_generations.values().any(|next| disk.is_superseded(next)) {
            return Err(EngineError::Import("another import has started since"));
        }
        let mut batch = disk.inner.db.batch();
        for (keyspace, next) in &next_generations {
            batch.insert(
                &disk.inner.generations,
                keyspace.name(),
                next.number.to_le_bytes(),
            );
        }
        // All keyspaces share one ordered journal, so once the switch is durable, so is the imported data.
        batch.commit().map_err(|e| disk.error(e))?;
        disk.sync()?;

        let mut old_generations = Vec::new();
        publish(&mut || {
            for (keyspace, next) in &next_generations {
                old_generations.extend(disk.set_current(keyspace, next.clone()));
            }
        });
        for old in old_generations {
            disk.inner
                .db
                .delete_keyspace(old.handle)
                .map_err(|e| disk.error(e))?;
        }
        Ok(())
    }
}

impl Drop for DiskReplace {
    /// Frees the space of an unfinished import. If that fails, the next import or the next open does so.
    fn drop(&mut self) {
        for next in self.next_generations.values() {
            let _writer = self.disk.lock_writer();
            if !self.disk.is_superseded(next) {
                let _ = self.disk.inner.db.delete_keyspace(next.handle.clone());
            }
        }
    }
}
