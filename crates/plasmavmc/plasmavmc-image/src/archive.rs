//! Extracts the regular files of tar and zip archives. Links and devices are ignored, and member names are
//! never used as paths.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::PathBuf;

use crate::ImportError;
use crate::bytes::{SECTOR, printable};
use crate::job::{Job, SparseOutput};

/// Maximum amount of metadata that the archive libraries may read. They keep the directory, long names and
/// sparse maps in memory.
const MAX_METADATA_BYTES: u64 = 16 << 20;

/// An extracted file.
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) path: PathBuf,
}

impl Member {
    /// Finds a member by a name that may begin with `./` on either side.
    pub(crate) fn find<'a>(members: &'a [Self], name: &str) -> Option<&'a Self> {
        let name = name.trim_start_matches("./");
        members
            .iter()
            .rfind(|member| member.name.trim_start_matches("./") == name)
    }
}

/// A reader that fails once it has read more than `allowance` bytes. The allowance is a shared `Cell`, so
/// that the caller can change it while an archive library owns the reader.
struct LimitedReader<'a> {
    source: BufReader<File>,
    allowance: &'a Cell<u64>,
}

impl Read for LimitedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        let remaining = self.allowance.get().checked_sub(count as u64);
        let remaining =
            remaining.ok_or_else(|| io::Error::other("its index is missing or larger than 16 MiB"))?;
        self.allowance.set(remaining);
        Ok(count)
    }
}

impl Seek for LimitedReader<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.source.seek(position)
    }
}

/// Extracts a zip archive. `depth` counts the layers of packing around it.
pub(crate) fn zip(job: &Job<'_>, source: BufReader<File>, depth: usize) -> Result<Vec<Member>, ImportError> {
    let damaged = |error| ImportError::damaged("zip", error);
    let allowance = &Cell::new(MAX_METADATA_BYTES);
    let mut archive = zip::ZipArchive::new(LimitedReader { source, allowance }).map_err(damaged)?;
    // The directory has been read, so lift the allowance. The members' data counts against the limits of
    // `job`.
    allowance.set(u64::MAX);
    let mut members = Vec::new();
    for index in 0..archive.len() {
        job.count_entry()?;
        if archive.by_index_raw(index).map_err(damaged)?.encrypted() {
            return Err(ImportError::Encrypted("zip"));
        }
        let mut entry = archive.by_index(index).map_err(|error| match error {
            zip::result::ZipError::Io(_) | zip::result::ZipError::InvalidArchive(_) => damaged(error),
            other => ImportError::Archive(format!("the zip file cannot be unpacked here: {other}")),
        })?;
        if !entry.is_file() {
            continue;
        }
        let name = printable(&entry.name().map_err(damaged)?);
        let size = entry.size();
        let mut output = job.output("zip", depth)?;
        output.append_exact(&mut entry, size)?;
        // Read on to the member's end, because only then does the library compare the CRC.
        let surplus_bytes = output.append(&mut entry)?;
        if surplus_bytes > 0 {
            return Err(ImportError::damaged(
                "zip",
                "a member is longer than its header says",
            ));
        }
        let path = output.finish()?;
        members.push(Member { name, path });
    }
    Ok(members)
}

fn bad_tar(detail: impl ToString) -> ImportError {
    ImportError::damaged("tar", detail)
}

/// Extracts a tar archive. `depth` counts the layers of packing around it.
pub(crate) fn tar(job: &Job<'_>, source: BufReader<File>, depth: usize) -> Result<Vec<Member>, ImportError> {
    let allowance = &Cell::new(MAX_METADATA_BYTES);
    let mut archive = tar::Archive::new(LimitedReader { source, allowance });
    let mut members = Vec::new();
    for entry in archive.entries().map_err(bad_tar)? {
        let mut entry = entry.map_err(bad_tar)?;
        job.count_entry()?;
        let kind = entry.header().entry_type();
        if !(kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse()) {
            continue;
        }
        let sparse = PaxSparse::from_entry(&mut entry)?;
        let name = printable(&String::from_utf8_lossy(&entry.path_bytes()));
        let size = entry.size();
        let mut output = job.output("tar", depth)?;
        // Lift the allowance while the member's data is read. That data counts against the limits of `job`.
        allowance.set(u64::MAX);
        match sparse {
            Some(sparse) => sparse.extract(&mut entry, &mut output)?,
            // The library fills the holes of GNU's older sparse format with zeros.
            None => output.append_exact(&mut entry, size)?,
        }
        allowance.set(MAX_METADATA_BYTES);
        let path = output.finish()?;
        members.push(Member { name, path });
    }
    Ok(members)
}

/// A sparse member in the pax format, as written by bsdtar and `tar --format=posix --sparse`. The tar library
/// would return its data segments concatenated, without the holes. See the GNU tar manual, "Storing Sparse
/// Files".
struct PaxSparse {
    size: u64,
    /// Alternating offsets and lengths. `None` in version 1.0, where the map precedes the member's data.
    map: Option<Vec<u64>>,
}

impl PaxSparse {
    /// Returns `None` if the entry is not a pax sparse member.
    fn from_entry(entry: &mut tar::Entry<'_, LimitedReader<'_>>) -> Result<Option<Self>, ImportError> {
        let Some(extensions) = entry.pax_extensions().map_err(bad_tar)? else {
            return Ok(None);
        };
        let mut size = None;
        let mut map = Vec::new();
        let mut map_in_data = false;
        // Skip unparsable records: the library cannot split a record whose binary value (an extended
        // attribute) contains a line break.
        for extension in extensions.flatten() {
            let value = extension.value_bytes();
            match extension.key_bytes() {
                b"GNU.sparse.size" | b"GNU.sparse.realsize" => size = Some(parse_decimal(value)?),
                b"GNU.sparse.major" => map_in_data = parse_decimal(value)? >= 1,
                b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" => {
                    for number in value.split(|byte| *byte == b',') {
                        map.push(parse_decimal(number)?);
                    }
                }
                _ => {}
            }
        }
        // Only sparse members have a size record.
        let Some(size) = size else {
            return Ok(None);
        };
        let map = if map_in_data { None } else { Some(map) };
        Ok(Some(Self { size, map }))
    }

    fn extract(self, data: &mut dyn Read, output: &mut SparseOutput<'_>) -> Result<(), ImportError> {
        let map = match self.map {
            Some(map) => map,
            None => read_sparse_map(data)?,
        };
        let (segments, _) = map.as_chunks::<2>();
        for [offset, length] in segments {
            output.skip_to(*offset)?;
            output.append_exact(data, *length)?;
        }
        let surplus_bytes = output.append(data)?;
        if surplus_bytes > 0 {
            return Err(bad_tar("a sparse member has more data than its map"));
        }
        output.skip_to(self.size)
    }
}

/// Reads a version 1.0 sparse map. It consists of lines of decimal numbers, padded to a whole block: the
/// number of segments, then the offset and length of each.
fn read_sparse_map(data: &mut dyn Read) -> Result<Vec<u64>, ImportError> {
    let mut numbers = Vec::<u64>::new();
    let mut digits = Vec::new();
    for _ in 0..MAX_METADATA_BYTES / SECTOR {
        let mut block = [0; SECTOR as usize];
        data.read_exact(&mut block).map_err(bad_tar)?;
        for byte in block {
            if byte != b'\n' {
                digits.push(byte);
                continue;
            }
            numbers.push(parse_decimal(&std::mem::take(&mut digits))?);
            // The map is complete when it has two numbers for each announced segment.
            if let Some((count, map)) = numbers.split_first()
                && count.checked_mul(2) == Some(map.len() as u64)
            {
                return Ok(map.to_vec());
            }
        }
    }
    Err(bad_tar("the map of a sparse member is larger than 16 MiB"))
}

fn parse_decimal(digits: &[u8]) -> Result<u64, ImportError> {
    let number = str::from_utf8(digits).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| bad_tar("the map of a sparse member is not readable"))
}
