//! Finds damaged chunks, and the backups that they affect.
//!
//! A *scrub* reads every chunk of a namespace once, however many backups share it. A damaged chunk is
//! *quarantined*: moved to `damaged/`, so that the next backup with the same contents stores it again. An
//! *assessment* then compares the indexes of all backups with the chunks that are left.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;

use crate::chunk::{self, ChunkForm, ChunkId, DownloadLimit};
use crate::error::{BackupError, Result};
use crate::manifest::{self, BackupFile, check_name};
use crate::{Manifest, Repository};

/// A backup that cannot be restored in full.
#[derive(Clone, Debug, PartialEq)]
pub struct DamagedBackup {
    /// The metadata of its manifest, or null if the manifest itself is damaged.
    pub metadata: Value,
    /// The number of its distinct objects that are missing or damaged.
    pub damaged_objects: u64,
}

/// The state of a namespace's backups.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assessment {
    /// The number of backups, damaged or not.
    pub backup_count: usize,
    /// The damaged backups by id.
    pub damaged_backups: BTreeMap<String, DamagedBackup>,
    /// The names of the missing or damaged objects that those backups need.
    pub damaged_objects: BTreeSet<String>,
}

impl Repository {
    /// Reads the chunks of `namespace` whose id begins with the byte `slice`, one at a time, and quarantines
    /// the damaged ones. Returns their object names, or `None` if the slice has no chunks.
    #[hearth_service::boxed]
    pub async fn scrub_slice(&self, namespace: &str, slice: u8) -> Result<Option<BTreeSet<String>>> {
        check_name("namespace", namespace)?;
        let objects = self.store().list(&chunk::slice_prefix(namespace, slice)).await?;
        let ids: Vec<ChunkId> = objects
            .iter()
            .filter_map(|object| chunk::parse_chunk_id(&object.name))
            .collect();
        if ids.is_empty() {
            return Ok(None);
        }
        let mut damaged = BTreeSet::new();
        for id in ids {
            if !self.is_chunk_intact(namespace, id).await? {
                damaged.insert(chunk::object_name(namespace, &id));
            }
        }
        Ok(Some(damaged))
    }

    /// Finds the backups that lack a chunk, or whose manifest or index is damaged. Of the data chunks, it reads
    /// only those among `suspects`, which are object names. A damaged chunk that could not be quarantined is
    /// therefore found only if it is a suspect.
    #[hearth_service::boxed]
    pub async fn assess(&self, namespace: &str, suspects: &BTreeSet<String>) -> Result<Assessment> {
        // The backups are listed before the chunks, because a backup is committed after its chunks.
        let listing = self.list(namespace).await?;
        let mut usable_chunks: HashSet<ChunkId> = self.list_chunks(namespace).await?.into_keys().collect();
        for id in suspects.iter().filter_map(|object| chunk::parse_chunk_id(object)) {
            if usable_chunks.contains(&id) && !self.is_chunk_intact(namespace, id).await? {
                usable_chunks.remove(&id);
            }
        }

        let mut damage = Vec::new();
        for backup in listing.backups {
            let objects = self.damaged_chunks_of(&backup, &usable_chunks).await?;
            if !objects.is_empty() {
                damage.push((backup.id, backup.metadata, objects));
            }
        }
        for (id, error) in listing.unreadable {
            if error.is_bad_object() {
                let objects = BTreeSet::from([manifest::object_name(namespace, &id)]);
                damage.push((id, Value::Null, objects));
            }
        }

        // A backup that was deleted meanwhile has lost its chunks to garbage collection, not to damage. This
        // also fails if the repository has been unmounted.
        let remaining_ids = self.ids(namespace).await?;
        let mut assessment = Assessment {
            backup_count: remaining_ids.len(),
            ..Assessment::default()
        };
        for (id, metadata, objects) in damage {
            if remaining_ids.binary_search(&id).is_ok() {
                let damaged_backup = DamagedBackup {
                    metadata,
                    damaged_objects: objects.len() as u64,
                };
                assessment.damaged_backups.insert(id, damaged_backup);
                assessment.damaged_objects.extend(objects);
            }
        }
        Ok(assessment)
    }

    /// Returns the object names of the chunks that `backup` needs and cannot get.
    async fn damaged_chunks_of(
        &self,
        backup: &Manifest,
        usable_chunks: &HashSet<ChunkId>,
    ) -> Result<BTreeSet<String>> {
        let namespace = &backup.namespace;
        let mut damaged = Vec::new();
        for file in &backup.files {
            let index = match self.read_index(namespace, file).await {
                Err(error) if error.is_bad_object() => {
                    let index_chunks = self.damaged_index_chunks(namespace, file).await?;
                    if !index_chunks.is_empty() {
                        damaged.extend(index_chunks);
                        continue;
                    }
                    // Another backup has just repaired the index.
                    self.read_index(namespace, file).await?
                }
                index => index?,
            };
            let ids = index.values().map(|chunk| chunk.id);
            damaged.extend(ids.filter(|id| !usable_chunks.contains(id)));
        }
        Ok(damaged
            .iter()
            .map(|id| chunk::object_name(namespace, id))
            .collect())
    }

    async fn damaged_index_chunks(&self, namespace: &str, file: &BackupFile) -> Result<Vec<ChunkId>> {
        let mut damaged = Vec::new();
        for chunk in &file.index {
            if !self.is_chunk_intact(namespace, chunk.id).await? {
                damaged.push(chunk.id);
            }
        }
        Ok(damaged)
    }

    async fn is_chunk_intact(&self, namespace: &str, id: ChunkId) -> Result<bool> {
        match self.verify_chunk(namespace, id).await {
            Ok(()) => Ok(true),
            Err(error) if error.is_bad_object() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads a chunk, and quarantines it if it is damaged. Does not tell the damage observer.
    pub(crate) async fn verify_chunk(&self, namespace: &str, id: ChunkId) -> Result<()> {
        let result = self
            .load_chunk(namespace, id, DownloadLimit::Apply, ChunkForm::Contents)
            .await;
        if matches!(result, Err(BackupError::Damaged { .. })) {
            // Best effort, because the repository may be read-only or full.
            let _ = self.quarantine_chunk(namespace, id).await;
        }
        result.map(drop)
    }

    /// Moves a chunk to `damaged/`, unless a backup has repaired it since it was read. The original is deleted
    /// only after the copy has been written.
    async fn quarantine_chunk(&self, namespace: &str, id: ChunkId) -> Result<()> {
        let _no_repair = self.repair_lock().lock().await;
        let object = chunk::object_name(namespace, &id);
        let Some(sealed) = self.store().get(&object).await? else {
            return Ok(());
        };
        let decoded = self
            .decode_chunk(namespace, id, sealed.clone(), ChunkForm::Contents)
            .await;
        if matches!(decoded, Err(BackupError::Damaged { .. })) {
            let copy = format!("damaged/{namespace}/{}", hex::encode(id));
            self.store().put(&copy, sealed).await?;
            self.store().delete(&object).await?;
        }
        Ok(())
    }
}
