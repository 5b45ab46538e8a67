//! A disk cache of the parsed records, so that startup need not parse the saved entries. It is valid only for
//! the entries, zones and release that it was built from, and is ignored otherwise.
//!
//! ```text
//!   chunk: length u32 | CRC32 u32 | bytes
//! ```
//!
//! The first chunk is a hash of those inputs, and an empty chunk marks the end. Writing in chunks avoids
//! holding the records in memory twice. The file is not synced: after a crash, an incomplete file is detected
//! and ignored.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
};

use aws_lc_rs::digest::{Context, Digest, SHA256};
use flashdns_core::{Catalog, NameRows};

use crate::{config::Zones, store::entries::Entries};

/// Name of the file in the data directory.
const FILE: &str = "parsed";
/// Below this number of pages (about ten thousand entries), parsing is faster than writing the cache.
const MIN_PAGES: usize = 300;

/// The records that were parsed from the Chainfire entries, and the configured zones that they were parsed
/// for. A [`Catalog`] is the in-memory store of names, not a catalog zone.
pub(crate) struct ParsedCatalog {
    pub(crate) zones: Arc<Zones>,
    pub(crate) catalog: Catalog,
}

pub(crate) fn is_worthwhile(entries: &Entries) -> bool {
    entries.pages().len() >= MIN_PAGES
}

/// Hashes everything that the cache depends on: the release, the zones and the entries.
fn inputs_digest(zones: &Zones, entries: &Entries) -> Digest {
    let mut hash = Context::new(&SHA256);
    hash.update(format!("flashdns-parsed 1 {} {zones:?}", hearth_service::version()).as_bytes());
    for page in entries.pages() {
        hash.update(page);
    }
    hash.finish()
}

/// Returns a chunk's length and checksum. The checksum covers the length, so that a run of zero bytes is not
/// a valid empty chunk.
fn chunk_header(chunk: &[u8]) -> io::Result<[[u8; 4]; 2]> {
    let length = u32::try_from(chunk.len())
        .map_err(io::Error::other)?
        .to_be_bytes();
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&length);
    checksum.update(chunk);
    Ok([length, checksum.finalize().to_be_bytes()])
}

/// Reads the next chunk. Returns `None` if it is missing, truncated or corrupt.
fn read_chunk(file: &mut File) -> Option<Vec<u8>> {
    let mut header = [[0; 4]; 2];
    file.read_exact(header.as_flattened_mut()).ok()?;
    let [length_bytes, _checksum] = header;
    let length = u32::from_be_bytes(length_bytes);

    let mut chunk = Vec::new();
    file.take(length.into()).read_to_end(&mut chunk).ok()?;
    let is_intact = chunk_header(&chunk).ok()? == header;
    is_intact.then_some(chunk)
}

fn write_chunk(file: &mut File, chunk: &[u8]) -> io::Result<()> {
    let header = chunk_header(chunk)?;
    file.write_all(&[header.as_flattened(), chunk].concat())
}

/// Replaces the cache file, or removes it if `parsed` is `None`.
pub(crate) fn store(dir: &Path, entries: &Entries, parsed: Option<ParsedCatalog>) -> io::Result<()> {
    let path = dir.join(FILE);
    // Create a new file instead of overwriting, so that a power cut cannot leave a mix of old and new chunks.
    if path.exists() {
        fs::remove_file(&path)?;
    }
    let Some(ParsedCatalog { zones, catalog }) = parsed else {
        return Ok(());
    };
    let mut file = File::create(path)?;
    write_chunk(&mut file, inputs_digest(&zones, entries).as_ref())?;
    for rows in catalog.all_stored() {
        write_chunk(&mut file, rows.bytes())?;
    }
    // An empty chunk marks the end.
    write_chunk(&mut file, &[])
}

/// Loads the cached catalog. Returns `None` if the file is missing, damaged, or was built from other inputs.
pub fn load(dir: &Path, zones: &Zones, entries: &Entries) -> Option<Catalog> {
    let mut file = File::open(dir.join(FILE)).ok()?;
    let stored_digest = read_chunk(&mut file)?;
    if stored_digest != inputs_digest(zones, entries).as_ref() {
        return None;
    }
    let mut catalog = Catalog::new();
    zones.add_to(&mut catalog).ok()?;
    let file_bytes = file.metadata().ok()?.len();
    catalog.reserve(file_bytes.try_into().ok()?);
    loop {
        let chunk = read_chunk(&mut file)?;
        if chunk.is_empty() {
            return Some(catalog);
        }
        catalog.store_all(&NameRows::from_bytes(chunk));
    }
}
