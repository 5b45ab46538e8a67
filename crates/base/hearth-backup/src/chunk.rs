//! Chunks, and the index that maps positions in a file to them.
//!
//! A chunk is a piece of a file that is compressed, encrypted and stored as one object. Its id is a keyed
//! hash of its contents, so equal chunks of a namespace are stored once. An index is itself stored in chunks.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

pub use crate::codec::{CHUNK_BYTES, ChunkId};
use crate::crypto::KEY_BYTES;
use crate::error::{BackupError, Result, run_blocking};
use crate::manifest::BackupFile;
use crate::{Repository, codec};

/// Number of chunks that one reader or writer transfers concurrently.
pub(crate) const PARALLEL_CHUNKS: usize = 4;
/// Size of an index entry: the chunk's number in the file, its stored size (both big-endian), and its id.
const ENTRY_BYTES: usize = 4 + 4 + KEY_BYTES;

/// A reference to a stored chunk. It includes the size, so that a listing is enough to detect a truncated
/// chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ChunkRef {
    pub(crate) id: ChunkId,
    pub(crate) stored_bytes: u32,
}

/// A file's chunks, keyed by their number. An absent chunk and the remainder of a short chunk read as zeroes.
pub(crate) type Index = BTreeMap<u32, ChunkRef>;

/// Whether a download counts against the repository's bandwidth limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DownloadLimit {
    Apply,
    /// For indexes and small files, because API requests wait for those.
    Bypass,
}

/// Returns a chunk's name in the store. The first byte of the id selects one of 256 subdirectories.
pub(crate) fn object_name(namespace: &str, id: &ChunkId) -> String {
    format!("{}{}", slice_prefix(namespace, id[0]), hex::encode(id))
}

/// Returns the common prefix of the chunks whose id begins with the byte `slice`.
pub(crate) fn slice_prefix(namespace: &str, slice: u8) -> String {
    format!("chunks/{namespace}/{slice:02x}/")
}

/// Returns the chunk id at the end of an object's name, or `None` if the object is not a chunk.
pub(crate) fn parse_chunk_id(object: &str) -> Option<ChunkId> {
    let file_name = object.rsplit('/').next()?;
    hex::FromHex::from_hex(file_name).ok()
}

pub(crate) fn encode_index(index: &Index) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(index.len() * ENTRY_BYTES);
    for (number, chunk) in index {
        bytes.extend_from_slice(&number.to_be_bytes());
        bytes.extend_from_slice(&chunk.stored_bytes.to_be_bytes());
        bytes.extend_from_slice(&chunk.id);
    }
    bytes
}

fn decode_entry(entry: &[u8]) -> Option<(u32, ChunkRef)> {
    let (number, rest) = entry.split_first_chunk()?;
    let (size, id) = rest.split_first_chunk()?;
    let chunk = ChunkRef {
        id: id.try_into().ok()?,
        stored_bytes: u32::from_be_bytes(*size),
    };
    Some((u32::from_be_bytes(*number), chunk))
}

/// The form in which a read returns a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkForm {
    /// Decompressed, and compared with its id.
    Contents,
    /// Only decrypted, which proves that it has not changed since it was stored under its name.
    Compressed,
}

impl Repository {
    /// Returns a chunk's contents, within the bandwidth limit.
    #[hearth_service::boxed]
    pub(crate) async fn read_chunk(&self, namespace: &str, id: ChunkId) -> Result<Vec<u8>> {
        self.fetch_chunk(namespace, id, DownloadLimit::Apply, ChunkForm::Contents)
            .await
    }

    /// Like [`Self::load_chunk`], and tells the damage observer of a damaged chunk.
    #[hearth_service::boxed]
    pub(crate) async fn fetch_chunk(
        &self,
        namespace: &str,
        id: ChunkId,
        limit: DownloadLimit,
        form: ChunkForm,
    ) -> Result<Vec<u8>> {
        let result = self.load_chunk(namespace, id, limit, form).await;
        self.observe(namespace, result)
    }

    /// Downloads and decodes a chunk. It tries twice, so that one corrupted transfer or timeout does not count
    /// as damage.
    #[hearth_service::boxed]
    pub(crate) async fn load_chunk(
        &self,
        namespace: &str,
        id: ChunkId,
        limit: DownloadLimit,
        form: ChunkForm,
    ) -> Result<Vec<u8>> {
        let load = async || {
            let object = object_name(namespace, &id);
            let sealed = self.store().get(&object).await?;
            let sealed = sealed.ok_or_else(|| BackupError::damaged(&object, "is missing"))?;
            if limit == DownloadLimit::Apply {
                self.store().downloads.admit(sealed.len()).await;
            }
            self.decode_chunk(namespace, id, sealed, form).await
        };
        match load().await {
            Err(error) if error.is_bad_object() => load().await,
            result => result,
        }
    }

    pub(crate) async fn decode_chunk(
        &self,
        namespace: &str,
        id: ChunkId,
        sealed: Vec<u8>,
        form: ChunkForm,
    ) -> Result<Vec<u8>> {
        let object = object_name(namespace, &id);
        let key = self.key().clone();
        let hash_key = key.hash_key(namespace);
        run_blocking(move || {
            let compressed = key.open(&object, sealed)?;
            if form == ChunkForm::Compressed {
                return Ok(compressed);
            }
            match codec::decompress(&compressed) {
                Ok(contents) if hash_key.chunk_id(&contents) == id => Ok(contents),
                _ => Err(BackupError::damaged(&object, "does not match its checksum")),
            }
        })
        .await
    }

    #[hearth_service::boxed]
    pub(crate) async fn read_index(&self, namespace: &str, file: &BackupFile) -> Result<Index> {
        let mut bytes = Vec::new();
        for chunk in &file.index {
            let part = self
                .fetch_chunk(namespace, chunk.id, DownloadLimit::Bypass, ChunkForm::Contents)
                .await?;
            bytes.extend_from_slice(&part);
        }
        let index: Option<Index> = bytes.chunks(ENTRY_BYTES).map(decode_entry).collect();
        index.ok_or_else(|| BackupError::damaged(&file.name, "has an unreadable index"))
    }

    /// Returns the stored size of every chunk in a namespace.
    pub(crate) async fn list_chunks(&self, namespace: &str) -> Result<HashMap<ChunkId, u64>> {
        let objects = self.store().list(&format!("chunks/{namespace}/")).await?;
        let mut sizes = HashMap::new();
        for object in objects {
            if let Some(id) = parse_chunk_id(&object.name) {
                sizes.insert(id, object.size_bytes);
            }
        }
        Ok(sizes)
    }
}
