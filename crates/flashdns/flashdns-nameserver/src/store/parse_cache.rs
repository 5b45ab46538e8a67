//! A disk cache of the parsed records, so that startup need not parse the saved entries. It is valid only for the entries,
//! zones and release that it was built from, and is ignored otherwise.
//!
//! ```text
//!   piece: length u32 | CRC32 u32 | bytes        the first one says what they were made from, an empty one is the last
//! ```
//! It is written in pieces, so the records are never in memory twice. It is not synced: an incomplete file is detected.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
};

use aws_lc_rs::digest::{Context, Digest, SHA256};
use flashdns_core::{Catalog, NameRows};

use crate::{config::Zones, store::entries::Entries};

/// Name of the file in the data folder.
const FILE: &str = "parsed";
/// Fewer entries than fill so many pages (some ten thousand) are parsed faster than another file is written.
const MIN_PAGES: usize = 300;

/// What entries were made into.
pub(crate) struct Parsed {
    pub(crate) zones: Arc<Zones>,
    pub(crate) catalog: Catalog,
}

pub(crate) fn is_worthwhile(entries: &Entries) -> bool {
    entries.pages().len() >= MIN_PAGES
}

fn origin(zones: &Zones, entries: &Entries) -> Digest {
    let mut hash = Context::new(&SHA256);
    hash.update(format!("flashdns-parsed 1 {} {zones:?}", hearth_service::version()).as_bytes());
    entries.pages().for_each(|page| hash.update(page));
    hash.finish()
}

/// With the length, so that a stretch of zeros is no empty piece.
fn head(piece: &[u8]) -> io::Result<[[u8; 4]; 2]> {
    let length = u32::try_from(piece.len())
        .map_err(io::Error::other)?
        .to_be_bytes();
    let mut sum = crc32fast::Hasher::new();
    sum.update(&length);
    sum.update(piece);
    Ok([length, sum.finalize().to_be_bytes()])
}

fn read_piece(file: &mut File) -> Option<Vec<u8>> {
    let mut told = [[0; 4]; 2];
    let mut piece = Vec::new();
    file.read_exact(told.as_flattened_mut()).ok()?;
    file.take(u32::from_be_bytes(told[0]).into())
        .read_to_end(&mut piece)
        .ok()?;
    (head(&piece).ok()? == told).then_some(piece)
}

/// Replaces the file, or (`None`) removes it.
pub(crate) fn store(folder: &Path, entries: &Entries, parsed: Option<Parsed>) -> io::Result<()> {
    let path = folder.join(FILE);
    // A new file, of which a power cut cannot leave pieces of the old one.
    if path.exists() {
        fs::remove_file(&path)?;
    }
    let Some(Parsed { zones, catalog }) = parsed else {
        return Ok(());
    };
    let mut file = File::create(path)?;
    let mut write = |piece: &[u8]| file.write_all(&[head(piece)?.as_flattened(), piece].concat());
    write(origin(&zones, entries).as_ref())?;
    catalog.all_stored().try_for_each(|rows| write(rows.bytes()))?;
    write(&[])
}

/// The catalog of these zones with the stored records of these entries, if they are at hand.
pub fn load(folder: &Path, zones: &Zones, entries: &Entries) -> Option<Catalog> {
    let mut file = File::open(folder.join(FILE)).ok()?;
    read_piece(&mut file).filter(|told| told == origin(zones, entries).as_ref())?;
    let mut catalog = Catalog::new();
    zones.add_to(&mut catalog).ok()?;
    catalog.reserve(file.metadata().ok()?.len().try_into().ok()?);
    loop {
        let piece = read_piece(&mut file)?;
        if piece.is_empty() {
            return Some(catalog);
        }
        catalog.store_all(&NameRows::read(piece));
    }
}
