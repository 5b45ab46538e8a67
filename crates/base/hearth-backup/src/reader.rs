//! Streams the chunks of a backup's file, reading ahead.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::task::JoinSet;

use crate::chunk::{CHUNK_BYTES, ChunkForm, ChunkId, DownloadLimit, PARALLEL_CHUNKS};
use crate::error::{BackupError, Result};
use crate::{Manifest, Repository};

/// Files up to this size are exempt from the download bandwidth limit.
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// A part of a file of a backup that may be damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Salvaged {
    /// Verified data, with its offset.
    Data(u64, Bytes),
    /// A range of bytes whose contents are unknown.
    Lost(Range<u64>),
}

/// The outcome of reading one chunk.
struct FetchedChunk {
    /// The chunk's offset in the file.
    offset: u64,
    data: Result<Vec<u8>>,
}

impl Repository {
    /// Streams the verified contents of a file as `(offset, data)` pairs in ascending order. The gaps between
    /// them are zeroes.
    #[hearth_service::boxed]
    pub async fn read(
        &self,
        backup: &Manifest,
        file: &str,
    ) -> Result<BoxStream<'static, Result<(u64, Bytes)>>> {
        let whole_file = 0..u64::MAX;
        self.read_chunks(backup, file, whole_file).await
    }

    /// Like [`Self::read`], but leaves each chunk for the caller to [decompress](crate::codec), and to cut at
    /// the end of the file.
    #[hearth_service::boxed]
    pub async fn read_compressed(
        &self,
        backup: &Manifest,
        file: &str,
    ) -> Result<BoxStream<'static, Result<(u64, Vec<u8>)>>> {
        let whole_file = 0..u64::MAX;
        let chunks = self
            .fetch_range(backup, file, whole_file, ChunkForm::Compressed)
            .await?;
        Ok(chunks.map(|chunk| Ok((chunk.offset, chunk.data?))).boxed())
    }

    /// Like [`Self::read`], but continues after a damaged chunk. If the file's index is damaged, the whole file
    /// is lost.
    #[hearth_service::boxed]
    pub async fn salvage(
        &self,
        backup: &Manifest,
        file: &str,
    ) -> Result<BoxStream<'static, Result<Salvaged>>> {
        let size_bytes = backup.file(file).map_or(0, |file| file.size_bytes);
        let chunks = match self
            .fetch_range(backup, file, 0..size_bytes, ChunkForm::Contents)
            .await
        {
            Ok(chunks) => chunks
                .map(move |FetchedChunk { offset, data }| {
                    let end = size_bytes.min(offset + CHUNK_BYTES as u64);
                    (offset..end, data)
                })
                .boxed(),
            Err(error) => stream::iter([(0..size_bytes, Err(error))]).boxed(),
        };
        let repository = self.clone();
        let parts = chunks.then(move |(range, chunk)| {
            let repository = repository.clone();
            async move {
                match chunk {
                    Ok(data) => {
                        let data = trim_chunk(range.start, &data.into(), &range);
                        Ok(Salvaged::Data(range.start, data))
                    }
                    // In an unmounted repository, every chunk looks missing.
                    Err(error) if error.is_bad_object() => {
                        repository.check().await.map(|()| Salvaged::Lost(range))
                    }
                    Err(error) => Err(error),
                }
            }
        });
        Ok(parts.boxed())
    }

    /// Like [`Self::read`], but streams only the bytes in `range`.
    pub(crate) async fn read_chunks(
        &self,
        backup: &Manifest,
        file: &str,
        mut range: Range<u64>,
    ) -> Result<BoxStream<'static, Result<(u64, Bytes)>>> {
        range.end = range.end.min(backup.file(file).map_or(0, |file| file.size_bytes));
        let chunks = self
            .fetch_range(backup, file, range.clone(), ChunkForm::Contents)
            .await?;
        let parts = chunks.map(move |FetchedChunk { offset, data }| {
            let part = trim_chunk(offset, &data?.into(), &range);
            Ok((offset.max(range.start), part))
        });
        Ok(parts.boxed())
    }

    /// Streams the chunks that overlap `range`.
    async fn fetch_range(
        &self,
        backup: &Manifest,
        file: &str,
        range: Range<u64>,
        form: ChunkForm,
    ) -> Result<BoxStream<'static, FetchedChunk>> {
        let Some(file) = backup.file(file) else {
            return Err(BackupError::Invalid(format!(
                "backup `{}` has no file `{file}`",
                backup.id
            )));
        };

        let start = range.start;
        let end = range.end.min(file.size_bytes);
        let limit = if file.size_bytes > SMALL_FILE_BYTES {
            DownloadLimit::Apply
        } else {
            DownloadLimit::Bypass
        };

        // Keep only the chunks that overlap the range.
        let offset_of = |number: u32| u64::from(number) * CHUNK_BYTES as u64;
        let mut index = self.read_index(&backup.namespace, file).await?;
        index.retain(|number, _| {
            let overlap_start = start.max(offset_of(*number));
            let overlap_end = end.min(offset_of(*number) + CHUNK_BYTES as u64);
            overlap_start < overlap_end
        });

        let repository = self.clone();
        let namespace = backup.namespace.clone();
        let chunks = stream::iter(index).map(move |(number, chunk)| {
            let offset = offset_of(number);
            let fetch = spawn_fetch(repository.clone(), namespace.clone(), chunk.id, limit, form);
            async move {
                let data = fetch.await;
                FetchedChunk { offset, data }
            }
        });
        Ok(chunks.buffered(PARALLEL_CHUNKS).boxed())
    }
}

/// Starts fetching a chunk in a task of its own, and returns a future for the chunk's contents. Dropping the
/// future aborts the task.
///
/// A plain future would stop whenever the stream's reader is busy. That would end the read-ahead, and the
/// stopped future could hold the lock of the bandwidth limit and thereby block other transfers.
fn spawn_fetch(
    repository: Repository,
    namespace: String,
    id: ChunkId,
    limit: DownloadLimit,
    form: ChunkForm,
) -> impl Future<Output = Result<Vec<u8>>> + Send {
    // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped.
    let mut task = JoinSet::new();
    task.spawn(async move { repository.fetch_chunk(&namespace, id, limit, form).await });
    async move {
        match task.join_next().await {
            Some(Ok(fetched)) => fetched,
            Some(Err(join_error)) => Err(BackupError::internal(join_error)),
            None => Err(BackupError::internal("a read was lost")),
        }
    }
}

/// Returns the part of a chunk that lies within `range` of the file.
fn trim_chunk(chunk_offset: u64, data: &Bytes, range: &Range<u64>) -> Bytes {
    // Converts an offset in the file to one in `data`, clamped to the bounds of `data`.
    let index_in_chunk = |file_offset: u64| {
        usize::try_from(file_offset.saturating_sub(chunk_offset))
            .unwrap_or(usize::MAX)
            .min(data.len())
    };
    data.slice(index_in_chunk(range.start)..index_in_chunk(range.end))
}
