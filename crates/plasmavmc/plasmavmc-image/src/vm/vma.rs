//! Reads the backups of Proxmox VE's `vzdump` (`vma_spec.txt` in pve-qemu).
//!
//! Clusters can appear in any order, so disks are extracted into sparse files. The format has no end marker,
//! but it lists every cluster exactly once, including all-zero clusters. A truncated archive is therefore
//! detected by its missing clusters.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use md5::{Digest, Md5};

use super::text;
use crate::bytes::{array, be32, be64, has};
use crate::detect::{Content, detect};
use crate::job::{Job, Output};
use crate::{ImportError, unpack};

const FIXED_HEADER_BYTES: u64 = 12_288;
const MAX_HEADER_BYTES: u64 = 32 << 20;
const CONFIG_NAMES_AT: usize = 2044;
const CONFIG_DATA_AT: usize = 3068;
const DEVICES_AT: usize = 4096;
const EXTENT_HEADER_BYTES: u64 = 512;
const CLUSTER: u64 = 64 << 10;
const BLOCK: usize = 4096;

pub(super) struct Header {
    uuid: [u8; 16],
    /// The text of `qemu-server.conf` and `qemu-server.fw`.
    pub(super) configs: BTreeMap<String, String>,
    /// The id and size of each device, keyed by a name such as `drive-scsi0`.
    pub(super) devices: BTreeMap<String, (u8, u64)>,
}

/// A device that is being extracted.
struct Target<'a> {
    name: &'a str,
    size: u64,
    output: Output<'a>,
    /// Bitmap of the clusters that have been read.
    seen: Vec<u8>,
}

fn damaged(detail: impl ToString) -> ImportError {
    ImportError::damaged("vma", detail)
}

/// Reads the header of a plain or compressed VMA. Returns `None` if the file is not a VMA.
pub(super) fn header(path: &Path) -> Result<Option<Header>, ImportError> {
    with_contents(path, read_header)
}

/// Extracts the devices with the given ids into scratch files, and returns the path of each.
pub(super) fn extract(
    job: &Job<'_>,
    path: &Path,
    wanted: &[u8],
) -> Result<BTreeMap<u8, PathBuf>, ImportError> {
    with_contents(path, |source| {
        let header = read_header(source)?.ok_or_else(|| damaged("it has changed"))?;
        let mut targets = BTreeMap::new();
        for (name, &(id, size)) in header.devices.iter().filter(|(_, (id, _))| wanted.contains(id)) {
            job.check_disk_size(size)?;
            let mut output = job.output("vma", 0)?;
            let seen = vec![0; size.div_ceil(8 * CLUSTER) as usize];
            output.skip_to(size)?;
            targets.insert(
                id,
                Target {
                    name,
                    size,
                    output,
                    seen,
                },
            );
        }
        while read_extent(source, &header, &mut targets)? {
            job.check_running()?;
        }
        let finish = |(id, target): (u8, Target<'_>)| {
            let seen: u64 = target.seen.iter().map(|bits| u64::from(bits.count_ones())).sum();
            match target.size.div_ceil(CLUSTER) - seen {
                0 => Ok((id, target.output.finish()?)),
                missing => Err(damaged(format!(
                    "{missing} clusters of `{}` are missing",
                    target.name
                ))),
            }
        };
        targets.into_iter().map(finish).collect()
    })
}

/// Calls `work` with a reader of the decompressed archive. Decompression runs on a second thread and feeds a
/// pipe, so the decompressed archive is never stored.
fn with_contents<T>(
    path: &Path,
    work: impl FnOnce(&mut dyn Read) -> Result<T, ImportError>,
) -> Result<T, ImportError> {
    let mut source = BufReader::new(File::open(path)?);
    let Content::Packed(packing) = detect(&File::open(path)?)? else {
        return work(&mut source);
    };
    let (mut reader, mut writer) = io::pipe()?;
    std::thread::scope(|scope| {
        let decoder = scope.spawn(move || {
            unpack::decompress(packing, source, &mut |data| match io::copy(data, &mut writer) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ImportError::Cancelled),
                copied => copied
                    .map(drop)
                    .map_err(|error| ImportError::damaged(packing.name(), error)),
            })
        });
        let result = work(&mut reader);
        // Closing the pipe stops the decoder if `work` returned before the end of the archive.
        drop(reader);
        match decoder
            .join()
            .map_err(|_| io::Error::other("the decoder failed"))?
        {
            Ok(()) | Err(ImportError::Cancelled) => result,
            Err(error) => Err(error),
        }
    })
}

fn up_to(source: &mut dyn Read, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    source.take(length).read_to_end(&mut bytes).map(|_| bytes)
}

/// Verifies the MD5 checksum stored at the given offset. The checksum covers all of `bytes` with its own
/// field zeroed; this function leaves the field zeroed.
fn has_checksum(bytes: &mut [u8], at: usize) -> bool {
    let field = bytes
        .get_mut(at..)
        .and_then(|rest| rest.first_chunk_mut::<16>())
        .map(std::mem::take);
    field.is_some_and(|stored| Md5::digest(bytes)[..] == stored)
}

fn read_header(source: &mut dyn Read) -> Result<Option<Header>, ImportError> {
    let mut head = up_to(source, FIXED_HEADER_BYTES)?;
    if !has(&head, 0, b"VMA\0") {
        return Ok(None);
    }
    let size = be32(&head, 56)
        .filter(|size| (FIXED_HEADER_BYTES..=MAX_HEADER_BYTES).contains(size) && be32(&head, 4) == Some(1));
    head.extend(up_to(
        source,
        size.ok_or_else(|| damaged("its header has an unknown version or size"))? - FIXED_HEADER_BYTES,
    )?);
    if !has_checksum(&mut head, 32) {
        return Err(damaged("the checksum of its header does not match"));
    }
    let blob = |pointer_at| {
        let at = (be32(&head, 48)? + be32(&head, pointer_at).filter(|offset| *offset > 0)?) as usize;
        // The specification says that all numbers are big-endian, but Proxmox writes the blob length as
        // little-endian.
        let length = usize::from(array(&head, at).map(u16::from_le_bytes)?);
        Some(text::decode(head.get(at + 2..at + 2 + length)?))
    };
    let config = |index: usize| {
        Some((
            blob(CONFIG_NAMES_AT + 4 * index)?,
            blob(CONFIG_DATA_AT + 4 * index)?,
        ))
    };
    let device = |id: u8| {
        let at = DEVICES_AT + 32 * usize::from(id);
        Some((blob(at)?, (id, be64(&head, at + 8)?)))
    };
    Ok(Some(Header {
        uuid: array(&head, 8).unwrap_or_default(),
        configs: (0..256).filter_map(config).collect(),
        devices: (1..=255).filter_map(device).collect(),
    }))
}

/// Reads one extent and writes its clusters to the matching targets. Returns `false` at the end of the
/// archive.
fn read_extent(
    source: &mut dyn Read,
    header: &Header,
    targets: &mut BTreeMap<u8, Target<'_>>,
) -> Result<bool, ImportError> {
    let mut head = up_to(source, EXTENT_HEADER_BYTES)?;
    if head.is_empty() {
        return Ok(false);
    }
    if !has(&head, 0, b"VMAE") || !has(&head, 8, &header.uuid) || !has_checksum(&mut head, 24) {
        return Err(damaged(
            "the header of an extent is incomplete or does not match its checksum",
        ));
    }
    let mut cluster = vec![0; CLUSTER as usize];
    // Each 8-byte entry describes one cluster: a 16-bit mask of the blocks that are stored, a reserved byte,
    // the device id (0 for an unused entry), and the 32-bit cluster number.
    for &[high, low, _, id, a, b, c, d] in head[40..]
        .as_chunks()
        .0
        .iter()
        .filter(|entry: &&[u8; 8]| entry[3] != 0)
    {
        let mask = u16::from_be_bytes([high, low]);
        let number = u32::from_be_bytes([a, b, c, d]);
        for (bit, block) in cluster.chunks_mut(BLOCK).enumerate().filter(|_| mask != 0) {
            match mask >> bit & 1 {
                0 => block.fill(0),
                _ => source
                    .read_exact(block)
                    .map_err(|_| damaged("it ends inside an extent"))?,
            }
        }
        let Some(target) = targets.get_mut(&id) else {
            continue;
        };
        let offset = u64::from(number) * CLUSTER;
        let bit = 1 << (number % 8);
        let seen = target
            .seen
            .get_mut(number as usize / 8)
            .filter(|seen| **seen & bit == 0 && offset < target.size);
        *seen.ok_or_else(|| {
            damaged(format!(
                "cluster {number} of `{}` is repeated or past its end",
                target.name
            ))
        })? |= bit;
        if mask != 0 {
            target
                .output
                .write_at(offset, &cluster[..CLUSTER.min(target.size - offset) as usize])?;
        }
    }
    Ok(true)
}
