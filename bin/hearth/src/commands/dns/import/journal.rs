//! Reads SOA serials from the journal and inline-signing files that BIND stores next to a zone file.
//!
//! BIND writes changes to a journal first, and to the zone file only later. With inline signing, it leaves
//! the zone file unsigned and serves a signed copy, which it stores in its binary "raw" format.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use flashdns_client::import::ImportZone;
use flashdns_core::zonefile::{Admission, ZoneContents};
use flashdns_core::{DnsName, serial};

/// How much of a journal or raw zone file is read. The serial is near the start of both.
const HEAD_BYTES: u64 = 64 << 10;
/// Offset in a journal's header of the serial after its last change.
const JOURNAL_END_SERIAL_OFFSET: usize = 24;
/// Size of the header of a zone file in raw format. Each RRset after it starts with its total length, class
/// and type.
const RAW_HEADER_BYTES: usize = 24;
/// The first field of that header, which identifies the format.
const RAW_FORMAT: u32 = 2;
/// Class IN followed by type SOA, read as one big-endian `u32`.
const CLASS_IN_TYPE_SOA: u32 = 0x0001_0006;
/// Size of the serial and the four timers at the end of an SOA record.
const SOA_NUMBERS_BYTES: usize = 20;

pub(super) fn with_suffix(file: &Path, suffix: &str) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Reads the first [`HEAD_BYTES`] of a file. Returns no bytes if the file does not exist.
fn read_head(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let result = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut bytes));
    if let Err(error) = result
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("cannot read `{}`", path.display()));
    }
    Ok(bytes)
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    let field = bytes.get(offset..)?.first_chunk::<4>()?;
    Some(u32::from_be_bytes(*field))
}

/// Returns the zone's serial after the last change in `journal`, or `None` if these bytes are not a journal.
fn end_serial(journal: &[u8]) -> Option<u32> {
    if !journal.starts_with(b";BIND LOG V9") {
        return None;
    }
    read_u32(journal, JOURNAL_END_SERIAL_OFFSET)
}

/// Parses a zone file and keeps only the records at the apex.
pub(super) fn read_apex(apex: &DnsName, zone: &ImportZone) -> Result<ZoneContents> {
    // The reason for skipping is empty, because the callers show no notes.
    let mut admit_apex_only = |name: &DnsName, _rtype| {
        if name == apex {
            Admission::Keep
        } else {
            Admission::Skip("")
        }
    };
    Ok(ZoneContents::read(
        &zone.file,
        apex,
        &zone.includes,
        &mut admit_apex_only,
    )?)
}

/// Fails if the journal may have changes that the zone file lacks.
pub(super) fn check(journal: &Path, apex: &DnsName, zone: &ImportZone) -> Result<()> {
    if !journal.try_exists()? {
        return Ok(());
    }
    let journal_serial = end_serial(&read_head(journal)?);
    let file_serial = read_apex(apex, zone)?.soa.as_ref().and_then(serial::of_soa);
    let file_is_current = match (journal_serial, file_serial) {
        (Some(journal_serial), Some(file_serial)) => !serial::is_newer(journal_serial, file_serial),
        // Without both serials, nothing shows that the file is current.
        _ => false,
    };
    ensure!(
        file_is_current,
        "the journal `{}` has changes that are not in the zone file; run `rndc sync -clean` first, or use `hearth dns zone import --axfr`",
        journal.display()
    );
    Ok(())
}

/// Returns the serial of an inline-signed zone: the newer of those in its `.signed` file and in that file's
/// journal. Secondaries have this serial, which is ahead of the one in the unsigned zone file. Returns `None`
/// if neither file yields a serial, as for a zone without inline signing.
pub(super) fn signed_serial(file: &Path) -> Result<Option<u32>> {
    let file_serial = raw_zone_serial(&read_head(&with_suffix(file, ".signed"))?);
    let journal_serial = end_serial(&read_head(&with_suffix(file, ".signed.jnl"))?);
    let serials = journal_serial.into_iter().chain(file_serial);
    Ok(serials.reduce(|a, b| if serial::is_newer(a, b) { a } else { b }))
}

/// Scans the start of a zone file in raw format for the SOA's serial. The apex comes first in such a file.
fn raw_zone_serial(raw: &[u8]) -> Option<u32> {
    if read_u32(raw, 0) != Some(RAW_FORMAT) {
        return None;
    }
    let mut offset = RAW_HEADER_BYTES;
    while let Some(rrset_bytes) = read_u32(raw, offset)
        && rrset_bytes > 0
    {
        let class_and_type = read_u32(raw, offset + size_of::<u32>());
        let rrset_end = offset + rrset_bytes as usize;
        if class_and_type == Some(CLASS_IN_TYPE_SOA) {
            return read_u32(raw, rrset_end - SOA_NUMBERS_BYTES);
        }
        offset = rrset_end;
    }
    None
}
