//! Verification and garbage collection.

use std::collections::{BTreeSet, HashSet};

use futures::stream::{self, StreamExt, TryStreamExt};

use crate::chunk::{self, ChunkId, PARALLEL_CHUNKS};
use crate::error::{BackupError, Result};
use crate::lock::{Lock, LockMode};
use crate::manifest::{self, BackupFile, check_name};
use crate::{Manifest, Repository};

/// Maximum number of concurrent deletions during garbage collection.
const PARALLEL_DELETES: usize = 8;
/// Maximum number of problems listed in a [`Verification`].
const MAX_PROBLEMS: usize = 20;

/// The result of verifying a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// Number of distinct chunks that were read.
    pub chunks: u64,
    /// Number of chunks that are missing or damaged.
    pub damaged_chunks: u64,
    /// Descriptions of the first few damaged chunks. Empty if the backup is intact.
    pub problems: Vec<String>,
}

/// What garbage collection has removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcStats {
    /// Number of chunks and temporary files removed.
    pub objects: u64,
    /// Total size of the removed objects.
    pub bytes: u64,
}

impl Repository {
    /// Reads, decrypts and checks every chunk of a backup.
    ///
    /// A damaged chunk is moved to `damaged/`, so that no later backup reuses it. The next backup with the
    /// same contents uploads the chunk again.
    #[hearth_service::boxed]
    pub async fn verify(&self, backup: &Manifest) -> Result<Verification> {
        self.verify_except(backup, &BTreeSet::new()).await
    }

    /// Verifies `backup` before the backups in `replaced` are deleted in its favor.
    ///
    /// Data chunks that are part of every replaced backup are skipped, because damage to them affects all of
    /// those backups too. So if no damage is reported and any replaced backup is intact, `backup` is intact.
    #[hearth_service::boxed]
    pub async fn verify_replacement(
        &self,
        backup: &Manifest,
        replaced: &[&Manifest],
    ) -> Result<Verification> {
        // The intersection of the replaced backups' data chunks; `None` until the first one has been read.
        let mut common: Option<BTreeSet<ChunkId>> = None;
        for other in replaced {
            let mut chunks = BTreeSet::new();
            for file in &other.files {
                match self.read_index(&other.namespace, file).await {
                    Ok(index) => chunks.extend(index.values().map(|chunk| chunk.id)),
                    // The file's chunks are unknown. Leaving them out only means that fewer chunks are skipped.
                    Err(BackupError::Damaged { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            chunks.retain(|id| common.as_ref().is_none_or(|common| common.contains(id)));
            common = Some(chunks);
        }
        self.verify_except(backup, &common.unwrap_or_default()).await
    }

    async fn verify_except(&self, backup: &Manifest, skipped: &BTreeSet<ChunkId>) -> Result<Verification> {
        self.check().await?;
        let mut report = Verification::default();
        for file in &backup.files {
            let damaged_before = report.damaged_chunks;
            let index_chunks = file.index.iter().map(|chunk| chunk.id).collect();
            self.verify_chunks(&backup.namespace, file, index_chunks, &mut report)
                .await?;
            // The data chunks can only be listed if the file's index is intact.
            if report.damaged_chunks == damaged_before {
                let index = self.read_index(&backup.namespace, file).await?;
                let data_chunks = index
                    .values()
                    .map(|chunk| chunk.id)
                    .filter(|id| !skipped.contains(id))
                    .collect();
                self.verify_chunks(&backup.namespace, file, data_chunks, &mut report)
                    .await?;
            }
        }
        Ok(report)
    }

    async fn verify_chunks(
        &self,
        namespace: &str,
        file: &BackupFile,
        ids: BTreeSet<ChunkId>,
        report: &mut Verification,
    ) -> Result<()> {
        let mut results = stream::iter(ids)
            .map(|id| self.verify_chunk(namespace, id))
            .buffered(PARALLEL_CHUNKS);
        while let Some(result) = results.next().await {
            report.chunks += 1;
            match result {
                Err(error @ BackupError::Damaged { .. }) => {
                    report.damaged_chunks += 1;
                    if report.problems.len() < MAX_PROBLEMS {
                        report.problems.push(format!("{}: {error}", file.name));
                    }
                }
                other => other?,
            }
        }
        Ok(())
    }

    async fn verify_chunk(&self, namespace: &str, id: ChunkId) -> Result<()> {
        let mut result = self.read_chunk(namespace, id).await;
        if matches!(result, Err(BackupError::Damaged { .. })) {
            // Read the chunk again before quarantining it. Other backups share the chunk, and one corrupted
            // transfer must not break them.
            result = self.read_chunk(namespace, id).await;
        }
        if matches!(result, Err(BackupError::Damaged { .. })) {
            // Best effort, because the repository may be read-only.
            let _ = self.quarantine_chunk(namespace, id).await;
        }
        result.map(drop)
    }

    /// Moves a damaged chunk to `damaged/`. The original is deleted only after the copy has been written.
    async fn quarantine_chunk(&self, namespace: &str, id: ChunkId) -> Result<()> {
        let object = chunk::object_name(namespace, &id);
        if let Some(bytes) = self.store().get(&object).await? {
            let copy = format!("damaged/{namespace}/{}", hex::encode(id));
            self.store().put(&copy, bytes).await?;
            self.store().delete(&object).await?;
        }
        Ok(())
    }

    /// Removes the chunks of a namespace that no backup references, and the temporary files of interrupted
    /// writes.
    ///
    /// Fails with [`BackupError::Locked`] while a backup is being written. It removes nothing while any backup is
    /// unreadable, since that backup's chunks are unknown.
    #[hearth_service::boxed]
    pub async fn collect_garbage(&self, namespace: &str) -> Result<GcStats> {
        check_name("namespace", namespace)?;
        self.check().await?;
        let lock = Lock::acquire(self, namespace, LockMode::Exclusive).await?;
        let result = self.sweep(namespace, &lock).await;
        lock.release().await;
        result
    }

    /// Returns the total size of a namespace's chunks, including garbage that has not been collected yet.
    #[hearth_service::boxed]
    pub async fn stored_bytes(&self, namespace: &str) -> Result<u64> {
        check_name("namespace", namespace)?;
        let chunks = self.store().list(&format!("chunks/{namespace}/")).await?;
        Ok(chunks.iter().map(|chunk| chunk.size_bytes).sum())
    }

    /// Returns the index and data chunks of all backups in `namespace`. Fails if any manifest or index is
    /// unreadable.
    async fn referenced_chunks(&self, namespace: &str) -> Result<HashSet<ChunkId>> {
        let listing = self.list(namespace).await?;
        if let Some((_, error)) = listing.unreadable.into_iter().next() {
            return Err(error);
        }
        let mut referenced = HashSet::new();
        for backup in &listing.backups {
            for file in &backup.files {
                let index = self
                    .read_index(namespace, file)
                    .await
                    .map_err(|error| match error {
                        BackupError::Damaged { .. } => BackupError::damaged(
                            &backup.object_name(),
                            "has a damaged index; delete that backup to free space again",
                        ),
                        other => other,
                    })?;
                referenced.extend(file.index.iter().chain(index.values()).map(|chunk| chunk.id));
            }
        }
        Ok(referenced)
    }

    /// Deletes unreferenced chunks and temporary files. `lock` must be exclusive, because no manifest
    /// references the chunks of a backup in progress. The lock is checked again before each deletion.
    pub(crate) async fn sweep(&self, namespace: &str, lock: &Lock) -> Result<GcStats> {
        let referenced = self.referenced_chunks(namespace).await?;
        let mut garbage = Vec::new();
        for kind in ["chunks", "damaged"] {
            let objects = self.store().list(&format!("{kind}/{namespace}/")).await?;
            garbage.extend(objects.into_iter().filter(|object| {
                object.is_temporary()
                    || chunk::parse_chunk_id(&object.name).is_some_and(|id| !referenced.contains(&id))
            }));
        }
        // Among manifests and locks, only temporary files are garbage.
        for prefix in [
            manifest::object_name(namespace, ""),
            format!("locks/{namespace}/"),
        ] {
            let objects = self.store().list(&prefix).await?;
            garbage.extend(objects.into_iter().filter(|object| object.is_temporary()));
        }
        let stats = GcStats {
            objects: garbage.len() as u64,
            bytes: garbage.iter().map(|object| object.size_bytes).sum(),
        };
        stream::iter(garbage)
            .map(|object| async move {
                lock.check()?;
                self.store().delete(&object.name).await
            })
            .buffer_unordered(PARALLEL_DELETES)
            .try_collect::<()>()
            .await?;
        Ok(stats)
    }
}
