//! Writes a layer of the write buffer to fjall.
//!
//! A checkpoint is one journaled batch. Puts in append-only keyspaces may be *ingested* before it: written as
//! a sorted table, which passes neither the journal nor a memtable. fjall syncs that table, its directory and
//! the new list of tables. At recovery, it skips the journaled writes that are older than a keyspace's newest
//! table, so an older deletion cannot undo an ingested put.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use fjall::AbstractTree;
use hearth_disk::durable;

use super::{Disk, Generation, find_generation, io_error};
use crate::error::EngineError;
use crate::keyspace::Keyspace;
use crate::layer::{Changes, Layer};
use crate::mutex::lock;

/// fjall never slows an ingestion down. With this many level-0 runs, puts go through the journal, where it
/// does.
const MAX_INGESTED_RUNS: usize = 12;

/// Lists the journal files of the database in `path`.
pub(super) fn list_journals(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut journals = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "jnl") {
            journals.push(file);
        }
    }
    Ok(journals)
}

impl Disk {
    pub(crate) fn ingest(&self, keyspace: &Keyspace, changes: &Changes) -> Result<bool, EngineError> {
        let handles = self.handles();
        let generation = find_generation(&handles, keyspace)?;
        let is_backlogged = generation.handle.tree.l0_run_count() >= MAX_INGESTED_RUNS;
        // On a full disk, the journal may still have space that was allocated in advance.
        let is_disk_full = self.require_space(0).is_err();
        if is_backlogged || is_disk_full || self.may_replay_clear(generation)? {
            return Ok(false);
        }
        // An ingestion flushes the keyspace's memtable without syncing the journal. A power cut could then
        // keep this keyspace's part of an earlier checkpoint and lose the rest.
        if generation.handle.tree.get_highest_memtable_seqno().is_some() {
            self.sync()?;
        }

        let ingestion_lock = lock(&self.inner.ingestion_lock);
        let mut ingestion = generation.handle.start_ingestion().map_err(|e| self.error(e))?;
        let mut written_bytes = 0;
        for (key, value) in changes.puts() {
            written_bytes += (key.len() + value.len()) as u64;
            let written = ingestion.write(key.to_bytes(), value.to_bytes());
            written.map_err(|e| self.error(e))?;
        }
        ingestion.finish().map_err(|e| self.error(e))?;
        drop(ingestion_lock);
        self.lock_writer().written_bytes += written_bytes;
        Ok(true)
    }

    /// Whether the next start might clear `generation`, which would destroy ingested tables.
    ///
    /// Earlier releases emptied the generation of an abandoned import with a journaled `clear`, and then
    /// reused it. fjall repeats the `clear` at every start, until that journal is deleted.
    fn may_replay_clear(&self, generation: &Generation) -> Result<bool, EngineError> {
        if generation.number == 0 {
            return Ok(false);
        }
        let mut journals = lock(&self.inner.inherited_journals);
        while let Some(journal) = journals.last() {
            if journal.try_exists().map_err(|e| io_error(journal, &e))? {
                return Ok(true);
            }
            // fjall does not sync the deletion, so a power cut could bring the journal back.
            durable::sync_parent(journal).map_err(|e| io_error(journal, &e))?;
            journals.pop();
        }
        Ok(false)
    }

    pub(crate) fn commit(&self, layer: &Layer, ingested: &[Keyspace]) -> Result<(), EngineError> {
        let handles = self.handles();
        let mut batch = self.inner.db.batch();
        let mut written_bytes = 0;
        let mut deletions = Vec::new();
        for (keyspace, changes) in layer.keyspaces.iter() {
            let handle = &find_generation(&handles, keyspace)?.handle;
            let deleted_keys = self.deleted_keys(handle, changes)?;
            deletions.push((keyspace, deleted_keys.len() as u64));
            for key in deleted_keys {
                written_bytes += key.len() as u64;
                batch.remove(handle, key);
            }
            if ingested.contains(keyspace) {
                continue;
            }
            for (key, value) in changes.puts() {
                written_bytes += (key.len() + value.len()) as u64;
                batch.insert(handle, key.to_bytes(), value.to_bytes());
            }
        }

        let mut writer = self.lock_writer();
        writer.written_bytes += written_bytes;
        for (keyspace, count) in deletions {
            *writer.deletions.get_or_default(keyspace) += count;
        }
        batch.commit().map_err(|e| self.error(e))
    }

    /// Lists the keys that `changes` deletes. fjall has no range tombstones, so this reads each deleted range.
    fn deleted_keys(&self, handle: &fjall::Keyspace, changes: &Changes) -> Result<Vec<Bytes>, EngineError> {
        let mut keys: Vec<Bytes> = changes.deleted_keys().collect();
        for span in changes.tombstones() {
            for stored in handle.range::<&[u8], _>(span.bounds()) {
                let key = stored.key().map_err(|e| self.error(e))?;
                // A key may occur only once in a batch. It is copied, because it may be a slice of a block.
                if !changes.has_entry(&key) {
                    keys.push(Bytes::copy_from_slice(&key));
                }
            }
        }
        Ok(keys)
    }
}
