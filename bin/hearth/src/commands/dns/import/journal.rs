//! Reads SOA serials from the journal and inline-signing files that BIND stores next to a zone file.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use flashdns_client::import::ImportZone;
use flashdns_core::zonefile::{Admission, ZoneContents};
use flashdns_core::{DnsName, serial};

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

/// Reads the first 64 KiB of a file. Returns no bytes if the file does not exist.
fn read_head(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(64 << 10).read_to_end(&mut bytes)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot read `{}`", path.display()))
        }
        _ => Ok(bytes),
    }
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn end_serial(journal: &[u8]) -> Option<u32> {
    if !journal.starts_with(b";BIND LOG V9") {
        return None;
    }
    read_u32(journal, JOURNAL_END_SERIAL_OFFSET)
}

/// Parses a zone file and keeps only the records at the apex.
pub(super) fn read_apex(apex: &DnsName, zone: &ImportZone) -> Result<ZoneContents> {
    let mut admit_apex_only = |name: &DnsName, _| {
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
    let serials = journal_serial.zip(file_serial);
    ensure!(
        serials.is_some_and(|(journal, file)| !serial::is_newer(journal, file)),
        "the journal `{}` has changes that are not in the zone file; run `rndc sync -clean` first, or use `hearth dns zone import --axfr`",
        journal.display()
    );
    Ok(())
}

/// Returns the serial of an inline-signed zone: the newer of those in its `.signed` file and in that file's
/// journal. Secondaries have this serial, which is ahead of the one in the unsigned zone file.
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
        offset += rrset_bytes as usize;
        if class_and_type == Some(CLASS_IN_TYPE_SOA) {
            return read_u32(raw, offset - SOA_NUMBERS_BYTES);
        }
    }
    None
}
