//! Writes a backup: splits its files into chunks, uploads those that the repository lacks, and commits the
//! manifest. An incremental backup starts each file from its base, the same file in an earlier backup.
//!
//! A file's index maps chunk numbers to stored chunks, and is itself stored in chunks. A range without a
//! chunk is a hole, and reads as zeroes.

use std::collections::BTreeSet;

use serde_json::Value;
use tokio::task::JoinSet;

use crate::chunk::{self, CHUNK_BYTES, ChunkId, ChunkRef, Index, PARALLEL_CHUNKS};
use crate::error::{BackupError, Result};
use crate::lock::{Lock, LockMode};
use crate::manifest::{self, BackupFile, Manifest};
use crate::repository::checked_object_name;
use crate::{Repository, Uploader, codec};

const CHUNK_BYTES_U64: u64 = CHUNK_BYTES as u64;
const MAX_FILE_BYTES: u64 = CHUNK_BYTES_U64 * u32::MAX as u64;

/// A chunk that the host of the data has hashed and compressed with [`codec`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedChunk {
    pub id: ChunkId,
    /// `None` if [`Uploader::presence`] has shown that the repository has the chunk.
    pub compressed: Option<Vec<u8>>,
}

/// A backup in progress. If it is never committed, it leaves only unreferenced chunks, which garbage
/// collection removes.
#[derive(Debug)]
pub struct BackupWriter {
    uploader: Uploader,
    lock: Lock,
    id: String,
    files: Vec<BackupFile>,
    /// Set while a file has been started but not finished. Chunks that the inventory counts as stored may
    /// then be missing, so the backup must not be committed.
    has_unfinished_file: bool,
}

impl Repository {
    /// Begins a backup. After a failure or a crash, begin it again with the same id. The chunks that were
    /// already uploaded are then reused.
    #[hearth_service::boxed]
    pub async fn begin(&self, namespace: &str, id: &str) -> Result<BackupWriter> {
        let object = checked_object_name(namespace, id)?;
        self.check().await?;
        if self.store().get(&object).await?.is_some() {
            return Err(BackupError::AlreadyExists(id.to_owned()));
        }
        let lock = Lock::acquire(self, namespace, LockMode::Shared).await?;
        Ok(BackupWriter {
            uploader: Uploader::new(self, namespace).await?,
            lock,
            id: id.to_owned(),
            files: Vec::new(),
            has_unfinished_file: false,
        })
    }
}

fn incomplete_file() -> BackupError {
    BackupError::Invalid("a file of the backup is incomplete; begin the backup again".to_owned())
}

impl BackupWriter {
    /// Returns the handle through which the host of the data learns which chunks to send.
    #[must_use]
    pub fn uploader(&self) -> Uploader {
        self.uploader.clone()
    }

    /// Reads back each stored chunk before it is reused for written data, and overwrites it if it is damaged.
    /// Call this before the first file. The chunks of a base are not read.
    pub fn verify_reused_chunks(&mut self) {
        self.uploader.verify_reused_chunks();
    }

    /// Reuses none of the chunks among `objects`, which are names of objects that were found damaged. Call
    /// this before the first file.
    pub fn distrust(&mut self, objects: &BTreeSet<String>) {
        self.uploader.distrust(objects);
    }

    /// Checks that every chunk of an earlier backup exists and has the right size.
    ///
    /// Call this before starting an incremental backup. On [`BackupError::Damaged`], take a full backup
    /// instead, which also repairs the chunks that it shares with the damaged one.
    #[hearth_service::boxed]
    pub async fn check_base(&self, base: &Manifest) -> Result<()> {
        for file in &base.files {
            self.reuse_base(file).await?;
        }
        Ok(())
    }

    /// Reads the index of a base file, and confirms that each of its chunks is stored with the recorded size.
    #[hearth_service::boxed]
    async fn reuse_base(&self, base: &BackupFile) -> Result<Index> {
        let repository = &self.uploader.repository;
        let namespace = &self.uploader.namespace;
        let index = repository.read_index(namespace, base).await?;
        repository.observe(namespace, self.uploader.confirm_index(&index))?;
        Ok(index)
    }

    /// Starts a file. Ranges that are not written read as zeroes or, with a `base`, keep the contents of that
    /// file from an earlier backup.
    pub async fn file(
        &mut self,
        name: &str,
        size_bytes: u64,
        base: Option<&BackupFile>,
    ) -> Result<FileWriter<'_>> {
        self.ensure_complete()?;
        let invalid = |reason: &str| Err(BackupError::Invalid(format!("cannot back up `{name}`: {reason}")));
        if self.files.iter().any(|file| file.name == name) {
            return invalid("the backup already has a file of that name");
        }
        if size_bytes > MAX_FILE_BYTES {
            return invalid("it is larger than 16 PiB");
        }
        let index = match base {
            Some(base) if base.size_bytes > size_bytes => return invalid("it is smaller than its base"),
            Some(base) => self.reuse_base(base).await?,
            None => Index::new(),
        };
        self.has_unfinished_file = true;
        Ok(FileWriter {
            backup: self,
            name: name.to_owned(),
            size_bytes,
            index,
            position: 0,
            current_chunk: None,
            uploads: JoinSet::new(),
            failed: false,
        })
    }

    fn ensure_complete(&self) -> Result<()> {
        if self.has_unfinished_file {
            return Err(incomplete_file());
        }
        Ok(())
    }

    /// Commits the backup by durably writing its manifest.
    #[hearth_service::boxed]
    pub async fn commit(self, metadata: Value) -> Result<Manifest> {
        self.ensure_complete()?;
        let manifest = Manifest {
            version: manifest::VERSION,
            namespace: self.uploader.namespace.to_string(),
            id: self.id,
            metadata,
            files: self.files,
            added_bytes: self.uploader.added_bytes(),
        };
        let result = self
            .uploader
            .repository
            .write_manifest(&manifest, &self.lock)
            .await;
        self.lock.release().await;
        result.map(|()| manifest)
    }

    /// Abandons the backup. Dropping the writer does the same, but does not wait for the lock to be released.
    #[hearth_service::boxed]
    pub async fn abort(self) {
        self.lock.release().await;
    }
}

fn chunk_number(offset: u64) -> Result<u32> {
    u32::try_from(offset / CHUNK_BYTES_U64).map_err(BackupError::internal)
}

/// A chunk that is being filled.
#[derive(Debug)]
struct OpenChunk {
    /// The chunk's offset in the file, divided by the chunk size.
    number: u32,
    contents: Vec<u8>,
}

/// A file in progress. Ranges may have any size and alignment, but must be written in ascending order.
#[derive(Debug)]
pub struct FileWriter<'a> {
    backup: &'a mut BackupWriter,
    name: String,
    size_bytes: u64,
    /// The file's stored chunks, initially those of the base. A chunk is entered when its upload has ended.
    index: Index,
    /// The end of the last written range.
    position: u64,
    current_chunk: Option<OpenChunk>,
    /// Each upload returns its entry for `index`.
    uploads: JoinSet<Result<(u32, ChunkRef)>>,
    /// Set if a write has failed or was cancelled.
    failed: bool,
}

impl FileWriter<'_> {
    /// Writes data at an offset.
    #[hearth_service::boxed]
    pub async fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        self.fill(offset, data.len() as u64, Some(data)).await
    }

    /// Writes zeroes. This is only needed to overwrite data from a base file.
    #[hearth_service::boxed]
    pub async fn zero(&mut self, offset: u64, length: u64) -> Result<()> {
        self.fill(offset, length, None).await
    }

    /// Replaces the whole chunk at `offset`, which must be a multiple of [`CHUNK_BYTES`].
    #[hearth_service::boxed]
    pub async fn write_chunk(&mut self, offset: u64, chunk: EncodedChunk) -> Result<()> {
        let length = self.size_bytes.saturating_sub(offset).min(CHUNK_BYTES_U64);
        let end = self.begin_write(offset, length)?;
        if length == 0 || !offset.is_multiple_of(CHUNK_BYTES_U64) {
            return Err(BackupError::Invalid(format!(
                "cannot back up `{}`: none of its chunks starts at {offset}",
                self.name
            )));
        }
        self.flush().await?;
        self.position = end;
        let number = chunk_number(offset)?;
        let uploader = self.backup.uploader.clone();
        match chunk.compressed {
            Some(compressed) => {
                let upload = async move { uploader.store(chunk.id, compressed).await };
                self.start_upload(number, upload).await?;
            }
            None => {
                self.index.insert(number, uploader.reuse(chunk.id)?);
            }
        }
        self.failed = false;
        Ok(())
    }

    /// Checks that a range may be written next, and returns its end. The caller must clear `failed` when it
    /// has finished.
    fn begin_write(&mut self, offset: u64, length: u64) -> Result<u64> {
        self.ensure_not_failed()?;
        // The flag stays set if the caller returns early or its future is dropped.
        self.failed = true;
        let end = offset.saturating_add(length);
        if offset < self.position || end > self.size_bytes {
            return Err(BackupError::Invalid(format!(
                "cannot back up `{}`: the range {offset}..{end} is out of order or beyond its size",
                self.name
            )));
        }
        Ok(end)
    }

    /// Writes `data`, or zeroes if it is `None`, to the given range.
    async fn fill(&mut self, offset: u64, length: u64, mut data: Option<&[u8]>) -> Result<()> {
        let end = self.begin_write(offset, length)?;

        // Each iteration handles the part of the range that lies within one chunk.
        self.position = offset;
        while self.position < end {
            let number = chunk_number(self.position)?;
            let start_in_chunk = (self.position % CHUNK_BYTES_U64) as usize;
            let room_in_chunk = (CHUNK_BYTES - start_in_chunk) as u64;
            let part_length = (end - self.position).min(room_in_chunk) as usize;
            self.position += part_length as u64;

            // Writes ascend, so a chunk is complete once they have moved on to another.
            let has_left_current_chunk = self
                .current_chunk
                .as_ref()
                .is_some_and(|current| current.number != number);
            if has_left_current_chunk {
                self.flush().await?;
            }
            // If the whole chunk is overwritten, forget the base's chunk so that it is not downloaded.
            if part_length == CHUNK_BYTES {
                self.index.remove(&number);
            }
            let is_zeroing = data.is_none();
            let is_hole = self.current_chunk.is_none() && !self.index.contains_key(&number);
            if is_zeroing && is_hole {
                continue;
            }

            let buffer = self.open_chunk(number).await?;
            let part = &mut buffer[start_in_chunk..start_in_chunk + part_length];
            match &mut data {
                Some(remaining) => {
                    part.copy_from_slice(&remaining[..part_length]);
                    *remaining = &remaining[part_length..];
                }
                None => part.fill(0),
            }
        }
        self.failed = false;
        Ok(())
    }

    /// Returns the buffer of chunk `number`. Any other chunk must have been flushed. A new buffer starts with
    /// the base's contents of that chunk, or with zeroes.
    async fn open_chunk(&mut self, number: u32) -> Result<&mut Vec<u8>> {
        let current = match self.current_chunk.take() {
            Some(current) => current,
            None => {
                let mut buffer = vec![0; CHUNK_BYTES];
                if let Some(chunk) = self.index.remove(&number) {
                    let uploader = &self.backup.uploader;
                    let base = uploader
                        .repository
                        .read_chunk(&uploader.namespace, chunk.id)
                        .await?;
                    buffer[..base.len()].copy_from_slice(&base);
                }
                OpenChunk {
                    number,
                    contents: buffer,
                }
            }
        };
        Ok(&mut self.current_chunk.insert(current).contents)
    }

    /// Starts uploading the current chunk without its trailing zeroes. An all-zero chunk is not stored.
    #[hearth_service::boxed]
    async fn flush(&mut self) -> Result<()> {
        let Some(OpenChunk { number, mut contents }) = self.current_chunk.take() else {
            return Ok(());
        };
        codec::trim_to_blocks(&mut contents);
        if contents.is_empty() {
            return Ok(());
        }
        let uploader = self.backup.uploader.clone();
        self.start_upload(number, async move { uploader.upload(contents).await })
            .await
    }

    /// Runs the upload of chunk `number` in a task, once there is room for one more.
    async fn start_upload(
        &mut self,
        number: u32,
        upload: impl Future<Output = Result<ChunkRef>> + Send + 'static,
    ) -> Result<()> {
        self.backup.lock.check()?;
        self.wait_for_uploads(PARALLEL_CHUNKS - 1).await?;
        self.uploads.spawn(async move { Ok((number, upload.await?)) });
        Ok(())
    }

    /// Waits until at most `max_pending` uploads remain, and adds the finished chunks to the index.
    async fn wait_for_uploads(&mut self, max_pending: usize) -> Result<()> {
        while self.uploads.len() > max_pending
            && let Some(upload) = self.uploads.join_next().await
        {
            let (number, chunk) = upload.map_err(BackupError::internal)??;
            self.index.insert(number, chunk);
        }
        Ok(())
    }

    fn ensure_not_failed(&self) -> Result<()> {
        if self.failed {
            return Err(incomplete_file());
        }
        Ok(())
    }

    /// Waits for the uploads and adds the file to the backup.
    pub async fn finish(mut self) -> Result<()> {
        self.ensure_not_failed()?;
        self.flush().await?;
        self.wait_for_uploads(0).await?;

        // Now that the index is complete, store it in chunks of its own.
        let mut index_chunks = Vec::new();
        for part in chunk::encode_index(&self.index).chunks(CHUNK_BYTES) {
            index_chunks.push(self.backup.uploader.upload(part.to_vec()).await?);
        }
        self.backup.files.push(BackupFile {
            name: self.name,
            size_bytes: self.size_bytes,
            stored_bytes: self
                .index
                .values()
                .map(|chunk| u64::from(chunk.stored_bytes))
                .sum(),
            index: index_chunks,
        });
        self.backup.has_unfinished_file = false;
        Ok(())
    }
}
