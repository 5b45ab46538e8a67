//! Names, compresses and decompresses chunks.
//!
//! These steps take most of a backup's CPU time, and need none of the repository's encryption keys. The host
//! that has the data can therefore run them, and send only the chunks that the repository lacks.

use std::io;

use hearth_seal::{KEY_LEN, hmac_sha256};
use zstd::bulk::Compressor;

/// Files are split into chunks at multiples of this size.
pub const CHUNK_BYTES: usize = 4 << 20;
/// Level 3 takes twice the CPU time, and makes programs only 7 % smaller.
const ZSTD_LEVEL: i32 = 1;
/// No compressed chunk is larger than this. zstd stores incompressible blocks with a few bytes of overhead.
pub const MAX_COMPRESSED_BYTES: usize = CHUNK_BYTES + CHUNK_BYTES / 128;

/// A keyed hash of a chunk's contents.
pub type ChunkId = [u8; KEY_LEN];

/// The key of one namespace's chunk ids. It decrypts nothing.
#[derive(Clone, Copy)]
pub struct HashKey(pub [u8; KEY_LEN]);

impl std::fmt::Debug for HashKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HashKey(..)")
    }
}

impl HashKey {
    #[must_use]
    pub fn chunk_id(&self, contents: &[u8]) -> ChunkId {
        hmac_sha256(&self.0, contents)
    }
}

/// Gives a file's chunk the length with which it is stored: up to the end of its last block of 4 KiB that is
/// not zero. The last chunk of a file can therefore reach past the file's end, and readers must cut it.
pub fn trim_to_blocks(data: &mut Vec<u8>) {
    static ZEROES: [u8; 4096] = [0; 4096];
    let last_used_block = data
        .chunks(ZEROES.len())
        .rposition(|block| block != &ZEROES[..block.len()]);
    let used_blocks = last_used_block.map_or(0, |number| number + 1);
    data.resize(used_blocks * ZEROES.len(), 0);
}

/// Compresses a chunk into one zstd frame. The frame has a checksum, because a restore does not hash the
/// contents again, and encryption protects them only from the server on.
pub fn compress(contents: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = Compressor::new(ZSTD_LEVEL)?;
    compressor.include_checksum(true)?;
    compressor.compress(contents)
}

pub fn decompress(compressed: &[u8]) -> io::Result<Vec<u8>> {
    zstd::bulk::decompress(compressed, CHUNK_BYTES)
}

/// Decompresses a chunk into `buffer`, and returns its length. Fails if it does not fit.
pub fn decompress_into(compressed: &[u8], buffer: &mut [u8]) -> io::Result<usize> {
    zstd::bulk::decompress_to_buffer(compressed, buffer)
}
