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

/// The catalog that was built from the entries, and the zones that it was built for.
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

fn read_chunk(file: &mut File) -> Option<Vec<u8>> {
    let mut header = [[0; 4]; 2];
    let mut chunk = Vec::new();
    file.read_exact(header.as_flattened_mut()).ok()?;
    file.take(u32::from_be_bytes(header[0]).into())
        .read_to_end(&mut chunk)
        .ok()?;
    (chunk_header(&chunk).ok()? == header).then_some(chunk)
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
    let mut write = |chunk: &[u8]| file.write_all(&[chunk_header(chunk)?.as_flattened(), chunk].concat());
    write(inputs_digest(&zones, entries).as_ref())?;
    catalog.all_stored().try_for_each(|rows| write(rows.bytes()))?;
    write(&[])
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
    catalog.reserve(file.metadata().ok()?.len().try_into().ok()?);
    loop {
        let chunk = read_chunk(&mut file)?;
        if chunk.is_empty() {
            return Some(catalog);
        }
        catalog.store_all(&NameRows::from_bytes(chunk));
    }
}
