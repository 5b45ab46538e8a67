//! Copies a backup from one repository to another.
//!
//! Repositories have different keys, so the same data has different chunk ids in each. A copy therefore finds
//! its changes in the source alone: it compares the backup's index with that of a *base*, a backup that was
//! copied earlier, and applies the differences to the base's copy.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use tokio::task::JoinSet;

use crate::chunk::{CHUNK_BYTES, Index, PARALLEL_CHUNKS};
use crate::error::{BackupError, Result};
use crate::{BackupFile, BackupWriter, FileWriter, Manifest, Repository};

/// A backup that both repositories have.
#[derive(Clone, Copy, Debug)]
pub struct CopyBase<'a> {
    pub original: &'a Manifest,
    pub copy: &'a Manifest,
}

/// A backup to copy.
#[derive(Clone, Copy, Debug)]
pub struct CopySource<'a> {
    pub repository: &'a Repository,
    pub backup: &'a Manifest,
    pub base: Option<CopyBase<'a>>,
}

/// Is called with the position that a copy has reached in the backup's files, laid end to end.
type Progress<'a> = dyn Fn(u64) -> BoxFuture<'a, ()> + Sync + 'a;

impl<'a> CopySource<'a> {
    /// Returns the index of `file` in the base's original, and the file in the base's copy.
    async fn base_of(&self, file: &BackupFile) -> Result<Option<(Index, &'a BackupFile)>> {
        let Some(base) = self.base else {
            return Ok(None);
        };
        let (Some(original), Some(copy)) = (base.original.file(&file.name), base.copy.file(&file.name))
        else {
            return Ok(None);
        };
        if original.size_bytes != copy.size_bytes || copy.size_bytes > file.size_bytes {
            return Ok(None);
        }
        match self
            .repository
            .read_index(&base.original.namespace, original)
            .await
        {
            Ok(index) => Ok(Some((index, copy))),
            Err(error) if error.is_bad_object() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes the chunks of `file` that differ from `base_index`, and finishes the file. Returns the number
    /// of bytes that were read.
    async fn write_changes(
        &self,
        file: &BackupFile,
        base_index: &Index,
        mut writer: FileWriter<'_>,
        progress: &Progress<'_>,
    ) -> Result<u64> {
        let index = self.repository.read_index(&self.backup.namespace, file).await?;
        let id_in = |index: &Index, number: u32| index.get(&number).map(|chunk| chunk.id);
        let numbers: BTreeSet<u32> = index.keys().chain(base_index.keys()).copied().collect();
        let changes: Vec<_> = numbers
            .into_iter()
            .map(|number| (number, id_in(&index, number)))
            .filter(|(number, id)| *id != id_in(base_index, *number))
            .collect();

        // Each read is a task, so that it continues while this function waits for an upload.
        let reads = stream::iter(changes).map(|(number, id)| {
            let repository = self.repository.clone();
            let namespace = self.backup.namespace.clone();
            // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped.
            let mut task = JoinSet::new();
            task.spawn(async move {
                let contents = match id {
                    Some(id) => repository.read_chunk(&namespace, id).await?,
                    None => Vec::new(),
                };
                Ok::<_, BackupError>((number, contents))
            });
            async move { task.join_next().await }
        });
        let mut reads = reads.buffered(PARALLEL_CHUNKS);
        let mut read_bytes = 0;
        while let Some(read) = reads.next().await {
            let read = read.ok_or_else(|| BackupError::internal("a read was lost"))?;
            let (number, mut contents) = read.map_err(BackupError::internal)??;
            read_bytes += contents.len() as u64;
            let offset = u64::from(number) * CHUNK_BYTES as u64;
            let length = file.size_bytes.saturating_sub(offset).min(CHUNK_BYTES as u64);
            if contents.is_empty() {
                writer.zero(offset, length).await?;
            } else {
                // A chunk is stored without its trailing zeroes, which must replace the base's data too.
                contents.resize(length as usize, 0);
                writer.write(offset, &contents).await?;
            }
            progress(offset + length).await;
        }
        writer.finish().await?;
        Ok(read_bytes)
    }
}

impl BackupWriter {
    /// Adds all files of a backup in another repository. Returns the number of bytes that were read from it.
    ///
    /// Every chunk that is read is verified, so damage fails the copy instead of entering it. A file whose
    /// base is damaged in either repository is read whole.
    #[hearth_service::boxed]
    pub async fn copy_files(&mut self, source: CopySource<'_>, progress: &Progress<'_>) -> Result<u64> {
        // In an unmounted repository, every chunk would look missing.
        source.repository.check().await?;
        let mut read_bytes = 0;
        let mut file_start = 0;
        for file in &source.backup.files {
            let progress_in_file = |position| progress(file_start + position);
            read_bytes += self.copy_file(source, file, &progress_in_file).await?;
            file_start += file.size_bytes;
        }
        Ok(read_bytes)
    }

    async fn copy_file(
        &mut self,
        source: CopySource<'_>,
        file: &BackupFile,
        progress: &Progress<'_>,
    ) -> Result<u64> {
        if let Some((base_index, base_copy)) = source.base_of(file).await? {
            match self.file(&file.name, file.size_bytes, Some(base_copy)).await {
                Ok(writer) => return source.write_changes(file, &base_index, writer, progress).await,
                Err(error) if error.is_bad_object() => {}
                Err(error) => return Err(error),
            }
        }
        let writer = self.file(&file.name, file.size_bytes, None).await?;
        source.write_changes(file, &Index::new(), writer, progress).await
    }
}
