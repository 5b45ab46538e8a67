//! Verification and garbage collection.
//!
//! Each file of a backup is stored as data chunks, plus index chunks that list them. The backups of one
//! namespace share chunks that have the same contents.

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
    /// Data chunks that are part of every replaced backup are not read. If such a chunk is damaged, all the
    /// replaced backups are damaged too, so deleting them loses no intact backup.
    #[hearth_service::boxed]
    pub async fn verify_replacement(
        &self,
        backup: &Manifest,
        replaced: &[&Manifest],
    ) -> Result<Verification> {
        let common_chunks = self.common_data_chunks(replaced).await?;
        self.verify_except(backup, &common_chunks).await
    }

    /// Returns the data chunks that are known to be part of all of `backups`, or none if there are no
    /// backups.
    async fn common_data_chunks(&self, backups: &[&Manifest]) -> Result<BTreeSet<ChunkId>> {
        // The intersection so far. It is `None` until the first backup has been read.
        let mut common: Option<BTreeSet<ChunkId>> = None;
        for backup in backups {
            let mut chunks = BTreeSet::new();
            for file in &backup.files {
                match self.read_index(&backup.namespace, file).await {
                    Ok(index) => chunks.extend(index.values().map(|chunk| chunk.id)),
                    // The file's chunks are unknown. Leaving them out is safe, because more gets verified.
                    Err(BackupError::Damaged { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            if let Some(common) = &common {
                chunks.retain(|id| common.contains(id));
            }
            common = Some(chunks);
        }
        Ok(common.unwrap_or_default())
    }

    /// Verifies all index chunks of `backup`, and its data chunks other than `skipped`.
    async fn verify_except(&self, backup: &Manifest, skipped: &BTreeSet<ChunkId>) -> Result<Verification> {
        // In an unmounted repository, every chunk would look missing.
        self.check().await?;
        let mut report = Verification::default();
        for file in &backup.files {
            let damaged_before = report.damaged_chunks;
            let index_chunks = file.index.iter().map(|chunk| chunk.id).collect();
            self.verify_chunks(&backup.namespace, file, index_chunks, &mut report)
                .await?;
            // The data chunks can only be listed if the file's index is intact.
            let is_index_intact = report.damaged_chunks == damaged_before;
            if is_index_intact {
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
            match self.observe(namespace, result) {
                Ok(()) => {}
                Err(error @ BackupError::Damaged { .. }) => {
                    report.damaged_chunks += 1;
                    if report.problems.len() < MAX_PROBLEMS {
                        report.problems.push(format!("{}: {error}", file.name));
                    }
                }
                Err(error) => return Err(error),
            }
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
                let index = match self.read_index(namespace, file).await {
                    Ok(index) => index,
                    Err(BackupError::Damaged { .. }) => {
                        return Err(BackupError::damaged(
                            &backup.object_name(),
                            "has a damaged index; delete that backup to free space again",
                        ));
                    }
                    Err(error) => return Err(error),
                };
                let index_chunks = file.index.iter();
                let data_chunks = index.values();
                referenced.extend(index_chunks.chain(data_chunks).map(|chunk| chunk.id));
            }
        }
        Ok(referenced)
    }

    /// Deletes unreferenced chunks and temporary files.
    ///
    /// `lock` must be exclusive. A backup in progress has no manifest yet, so its chunks would look like
    /// garbage. The lock is checked again before each deletion.
    pub(crate) async fn sweep(&self, namespace: &str, lock: &Lock) -> Result<GcStats> {
        let referenced = self.referenced_chunks(namespace).await?;
        let mut garbage = Vec::new();
        for kind in ["chunks", "damaged"] {
            for object in self.store().list(&format!("{kind}/{namespace}/")).await? {
                let chunk_id = chunk::parse_chunk_id(&object.name);
                let is_unreferenced_chunk = chunk_id.is_some_and(|id| !referenced.contains(&id));
                if object.is_temporary() || is_unreferenced_chunk {
                    garbage.push(object);
                }
            }
        }
        // Among manifests and locks, only temporary files are garbage.
        for prefix in [manifest::prefix(namespace), format!("locks/{namespace}/")] {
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
