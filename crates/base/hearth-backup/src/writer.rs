//! Writes a backup: splits its files into chunks, uploads those that the repository lacks, and commits the
//! manifest. An incremental backup starts each file from its base, the same file in an earlier backup.
//!
//! A file's index maps chunk numbers to stored chunks, and is itself stored in chunks. A range without a
//! chunk is a hole, and reads as zeroes.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use tokio::task::JoinSet;

use crate::Repository;
use crate::chunk::{self, CHUNK_BYTES, ChunkId, ChunkRef, Index, PARALLEL_CHUNKS, ZSTD_LEVEL};
use crate::crypto::SEAL_OVERHEAD;
use crate::error::{BackupError, Result, run_blocking};
use crate::lock::{Lock, LockMode};
use crate::manifest::{self, BackupFile, Manifest};
use crate::repository::checked_object_name;

const CHUNK_BYTES_U64: u64 = CHUNK_BYTES as u64;
const MAX_FILE_BYTES: u64 = CHUNK_BYTES_U64 * u32::MAX as u64;

/// The chunks that exist in the writer's namespace, used for deduplication.
#[derive(Debug, Default)]
struct ChunkInventory {
    /// The stored size of each chunk, from the initial listing and from this writer's uploads.
    sizes: HashMap<ChunkId, u64>,
    /// Chunks whose entry in `sizes` is known to be right, so that they can be reused without compressing
    /// them again. The size was confirmed by a base's index, or by compressing the chunk earlier in this
    /// backup.
    size_confirmed: HashSet<ChunkId>,
    added_bytes: u64,
    /// Whether a chunk of the right size is read back before it is reused.
    verifies_reuse: bool,
}

impl ChunkInventory {
    fn confirmed_size(&self, id: &ChunkId) -> Option<u64> {
        if !self.size_confirmed.contains(id) {
            return None;
        }
        self.sizes.get(id).copied()
    }
}

struct PreparedChunk {
    chunk: ChunkRef,
    upload: Upload,
}

/// What to do with a chunk. The bytes are its sealed contents.
enum Upload {
    /// The repository already has the chunk.
    None,
    New(Vec<u8>),
    /// The repository has an object of another size under the chunk's name.
    Overwrite(Vec<u8>),
    OverwriteIfDamaged(Vec<u8>),
}

impl PreparedChunk {
    fn already_stored(id: ChunkId, size: u64) -> Result<Self> {
        Ok(Self {
            chunk: chunk_ref(id, size)?,
            upload: Upload::None,
        })
    }
}

fn chunk_ref(id: ChunkId, size: u64) -> Result<ChunkRef> {
    let stored_bytes = u32::try_from(size).map_err(BackupError::internal)?;
    Ok(ChunkRef { id, stored_bytes })
}

/// The state that the concurrent uploads of one backup share.
#[derive(Debug)]
struct Uploader {
    repository: Repository,
    namespace: String,
    inventory: Mutex<ChunkInventory>,
}

impl Uploader {
    fn inventory(&self) -> MutexGuard<'_, ChunkInventory> {
        self.inventory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hashes, compresses and encrypts a chunk, skipping the steps that deduplication makes unnecessary.
    fn prepare(&self, contents: &[u8]) -> Result<PreparedChunk> {
        let key = self.repository.key();
        let id = key.hash(&self.namespace, contents);
        let confirmed_size = self.inventory().confirmed_size(&id);
        if let Some(size) = confirmed_size {
            return PreparedChunk::already_stored(id, size);
        }

        let compressed = zstd::bulk::compress(contents, ZSTD_LEVEL).map_err(BackupError::internal)?;
        let size = (compressed.len() + SEAL_OVERHEAD) as u64;
        let mut inventory = self.inventory();
        // The chunk counts as stored from here on. That is safe because a failed upload fails the whole
        // backup.
        let existing_size = inventory.sizes.insert(id, size);
        inventory.size_confirmed.insert(id);
        // An existing object is reused only if it has the expected size. Otherwise it is overwritten, which
        // repairs a truncated chunk.
        let upload = match existing_size {
            None => Upload::New,
            Some(existing_size) if existing_size != size => Upload::Overwrite,
            Some(_) if inventory.verifies_reuse => Upload::OverwriteIfDamaged,
            Some(_) => return PreparedChunk::already_stored(id, size),
        };
        drop(inventory);

        let sealed = key.seal(&chunk::object_name(&self.namespace, &id), compressed)?;
        Ok(PreparedChunk {
            chunk: chunk_ref(id, size)?,
            upload: upload(sealed),
        })
    }

    /// Stores a chunk, unless the repository already has it.
    async fn upload(self: Arc<Self>, contents: Vec<u8>) -> Result<ChunkRef> {
        let uploader = self.clone();
        let PreparedChunk { chunk, upload } = run_blocking(move || uploader.prepare(&contents)).await?;
        let is_new = matches!(upload, Upload::New(_));
        let sealed = match upload {
            Upload::None => return Ok(chunk),
            Upload::New(sealed) | Upload::Overwrite(sealed) => sealed,
            Upload::OverwriteIfDamaged(sealed) => {
                match self.repository.read_chunk(&self.namespace, chunk.id).await {
                    Err(error) if error.is_bad_object() => sealed,
                    stored => return stored.map(|_| chunk),
                }
            }
        };
        self.inventory().added_bytes += u64::from(chunk.stored_bytes);
        let store = self.repository.store();
        store.uploads.admit(sealed.len()).await;
        let _no_quarantine = if is_new {
            None
        } else {
            Some(self.repository.repair_lock().lock().await)
        };
        store
            .put(&chunk::object_name(&self.namespace, &chunk.id), sealed)
            .await?;
        Ok(chunk)
    }
}

/// A backup in progress. If it is never committed, it leaves only unreferenced chunks, which garbage
/// collection removes.
#[derive(Debug)]
pub struct BackupWriter {
    uploader: Arc<Uploader>,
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
        // List the chunks only while holding the lock, so that garbage collection cannot delete one that this
        // backup reuses.
        let inventory = ChunkInventory {
            sizes: self.list_chunks(namespace).await?,
            ..ChunkInventory::default()
        };
        Ok(BackupWriter {
            uploader: Arc::new(Uploader {
                repository: self.clone(),
                namespace: namespace.to_owned(),
                inventory: Mutex::new(inventory),
            }),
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
    /// Reads back each stored chunk before it is reused for written data, and overwrites it if it is damaged.
    /// Call this before the first file. The chunks of a base are not read.
    pub fn verify_reused_chunks(&mut self) {
        self.uploader.inventory().verifies_reuse = true;
    }

    /// Reuses none of the chunks among `objects`, which are names of objects that were found damaged. Call
    /// this before the first file.
    pub fn distrust(&mut self, objects: &BTreeSet<String>) {
        let mut inventory = self.uploader.inventory();
        for id in objects.iter().filter_map(|object| chunk::parse_chunk_id(object)) {
            // No chunk is empty, so this one now counts as truncated.
            inventory.sizes.entry(id).and_modify(|size| *size = 0);
        }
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
        let Uploader {
            repository,
            namespace,
            ..
        } = &*self.uploader;
        let index = repository.read_index(namespace, base).await?;
        let mut inventory = self.uploader.inventory();
        for chunk in index.values() {
            let recorded_size = u64::from(chunk.stored_bytes);
            if inventory.sizes.get(&chunk.id) != Some(&recorded_size) {
                let object = chunk::object_name(namespace, &chunk.id);
                let error = BackupError::damaged(&object, "is missing or truncated");
                return repository.observe(namespace, Err(error));
            }
            inventory.size_confirmed.insert(chunk.id);
        }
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
            namespace: self.uploader.namespace.clone(),
            id: self.id,
            metadata,
            files: self.files,
            added_bytes: self.uploader.inventory().added_bytes,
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
    /// The file's stored chunks, initially those of the base. A chunk is absent while it is filled or uploaded.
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

    /// Writes `data`, or zeroes if it is `None`, to the given range.
    async fn fill(&mut self, offset: u64, length: u64, mut data: Option<&[u8]>) -> Result<()> {
        self.ensure_not_failed()?;
        // Assume failure until the end. The flag then stays set if this future returns early or is dropped.
        self.failed = true;
        let end = offset.saturating_add(length);
        if offset < self.position || end > self.size_bytes {
            return Err(BackupError::Invalid(format!(
                "cannot back up `{}`: the range {offset}..{end} is out of order or beyond its size",
                self.name
            )));
        }

        // Each iteration handles the part of the range that lies within one chunk.
        self.position = offset;
        while self.position < end {
            let number = u32::try_from(self.position / CHUNK_BYTES_U64).map_err(BackupError::internal)?;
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
                    let Uploader {
                        repository,
                        namespace,
                        ..
                    } = &*self.backup.uploader;
                    let base = repository.read_chunk(namespace, chunk.id).await?;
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
        contents.truncate(chunk::used_length(&contents));
        if contents.is_empty() {
            return Ok(());
        }
        self.backup.lock.check()?;
        // Make room for one more upload.
        self.wait_for_uploads(PARALLEL_CHUNKS - 1).await?;
        let uploader = self.backup.uploader.clone();
        self.uploads.spawn(async move {
            let chunk = uploader.upload(contents).await?;
            Ok((number, chunk))
        });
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
            let uploader = self.backup.uploader.clone();
            index_chunks.push(uploader.upload(part.to_vec()).await?);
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
