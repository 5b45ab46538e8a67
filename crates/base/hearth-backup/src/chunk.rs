//! Chunks, and the index that maps positions in a file to them.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use crate::Repository;
use crate::crypto::KEY_BYTES;
use crate::error::{BackupError, Result, run_blocking};
use crate::manifest::BackupFile;

/// Files are split into chunks at multiples of this size.
pub const CHUNK_BYTES: usize = 4 << 20;
/// Number of chunks that one reader or writer transfers concurrently.
pub(crate) const PARALLEL_CHUNKS: usize = 4;
pub(crate) const ZSTD_LEVEL: i32 = 3;
/// Size of an index entry: the chunk's number in the file, its stored size (both big-endian), and its id.
const ENTRY_BYTES: usize = 4 + 4 + KEY_BYTES;

pub(crate) type ChunkId = [u8; KEY_BYTES];

/// A reference to a stored chunk. It includes the size, so that a listing is enough to detect a truncated
/// chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ChunkRef {
    pub(crate) id: ChunkId,
    pub(crate) stored_bytes: u32,
}

/// A file's chunks, keyed by their number. An absent chunk and the remainder of a short chunk read as zeroes.
pub(crate) type Index = BTreeMap<u32, ChunkRef>;

pub(crate) fn object_name(namespace: &str, id: &ChunkId) -> String {
    format!("chunks/{namespace}/{:02x}/{}", id[0], hex::encode(id))
}

pub(crate) fn parse_chunk_id(object: &str) -> Option<ChunkId> {
    hex::FromHex::from_hex(object.rsplit('/').next()?).ok()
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

/// Returns the length of `data` without its trailing blocks of zeroes.
pub(crate) fn used_length(data: &[u8]) -> usize {
    static ZEROES: [u8; 4096] = [0; 4096];
    let last = data
        .chunks(ZEROES.len())
        .rposition(|block| block != &ZEROES[..block.len()]);
    last.map_or(0, |block| data.len().min((block + 1) * ZEROES.len()))
}

impl Repository {
    #[hearth_service::boxed]
    pub(crate) async fn read_chunk(&self, namespace: &str, id: ChunkId) -> Result<Vec<u8>> {
        self.fetch_chunk(namespace, id, true).await
    }

    /// Downloads, decrypts and verifies a chunk. `throttled` applies the download rate limit; it is off for
    /// indexes and small files, because API requests wait for those.
    #[hearth_service::boxed]
    pub(crate) async fn fetch_chunk(&self, namespace: &str, id: ChunkId, throttled: bool) -> Result<Vec<u8>> {
        let object = object_name(namespace, &id);
        let sealed = self.store().get(&object).await?;
        let sealed = sealed.ok_or_else(|| BackupError::damaged(&object, "is missing"))?;
        if throttled {
            self.store().downloads.admit(sealed.len()).await;
        }
        let key = self.key().clone();
        let namespace = namespace.to_owned();
        run_blocking(move || {
            let compressed = key.open(&object, sealed)?;
            zstd::bulk::decompress(&compressed, CHUNK_BYTES)
                .ok()
                .filter(|contents| key.hash(&namespace, contents) == id)
                .ok_or_else(|| BackupError::damaged(&object, "does not match its checksum"))
        })
        .await
    }

    #[hearth_service::boxed]
    pub(crate) async fn read_index(&self, namespace: &str, file: &BackupFile) -> Result<Index> {
        let mut bytes = Vec::new();
        for chunk in &file.index {
            bytes.extend_from_slice(&self.fetch_chunk(namespace, chunk.id, false).await?);
        }
        let index: Option<Index> = bytes.chunks(ENTRY_BYTES).map(decode_entry).collect();
        index.ok_or_else(|| BackupError::damaged(&file.name, "has an unreadable index"))
    }

    /// Returns the stored size of every chunk in a namespace.
    pub(crate) async fn list_chunks(&self, namespace: &str) -> Result<HashMap<ChunkId, u64>> {
        let objects = self.store().list(&format!("chunks/{namespace}/")).await?;
        Ok(objects
            .iter()
            .filter_map(|object| Some((parse_chunk_id(&object.name)?, object.size_bytes)))
            .collect())
    }
}
