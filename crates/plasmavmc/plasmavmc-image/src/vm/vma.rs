//! Reads the backups of Proxmox VE's `vzdump` (`vma_spec.txt` in pve-qemu).
//!
//! An archive is a header followed by *extents*. An extent holds 64 KiB *clusters* of any of the devices, and
//! stores only their non-zero 4 KiB *blocks*.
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
use crate::bytes::{array, be32, be64, has_magic};
use crate::detect::{Content, Packing, detect};
use crate::job::{Job, SparseOutput};
use crate::{ImportError, unpack};

const FIXED_HEADER_BYTES: u64 = 12_288;
const MAX_HEADER_BYTES: u64 = 32 << 20;

// Fields of the archive's header. An extent's header has the UUID at the same offset.
const VERSION_OFFSET: usize = 4;
const UUID_OFFSET: usize = 8;
const CHECKSUM_OFFSET: usize = 32;
/// Where the header has the offset of its blob buffer, which holds names and configuration files.
const BLOB_BUFFER_POINTER_OFFSET: usize = 48;
const HEADER_SIZE_OFFSET: usize = 56;
const CONFIG_NAMES_OFFSET: usize = 2044;
const CONFIG_DATA_OFFSET: usize = 3068;
const DEVICES_OFFSET: usize = 4096;
const MAX_CONFIGS: usize = 256;
const POINTER_BYTES: usize = 4;
const DEVICE_ENTRY_BYTES: usize = 32;

const EXTENT_HEADER_BYTES: u64 = 512;
const EXTENT_CHECKSUM_OFFSET: usize = 24;
const EXTENT_ENTRIES_OFFSET: usize = 40;
const CLUSTER_BYTES: u64 = 64 << 10;
const BLOCK_BYTES: usize = 4096;

pub(super) struct Header {
    uuid: [u8; 16],
    /// The text of `qemu-server.conf` and `qemu-server.fw`.
    pub(super) configs: BTreeMap<String, String>,
    /// Keyed by a name such as `drive-scsi0`.
    pub(super) devices: BTreeMap<String, Device>,
}

/// A disk or firmware volume in the archive.
pub(super) struct Device {
    pub(super) id: u8,
    pub(super) size: u64,
}

/// The entry for one cluster in the header of an extent.
struct ClusterEntry {
    /// One bit for each block. A block whose bit is clear is all zeros, and is not stored.
    stored_blocks: u16,
    device_id: u8,
    cluster_number: u32,
}

impl ClusterEntry {
    /// Returns `None` for an unused entry.
    fn parse(bytes: [u8; 8]) -> Option<Self> {
        const NO_DEVICE: u8 = 0;
        let [blocks_high, blocks_low, _reserved, device_id, cluster_number @ ..] = bytes;
        if device_id == NO_DEVICE {
            return None;
        }
        Some(Self {
            stored_blocks: u16::from_be_bytes([blocks_high, blocks_low]),
            device_id,
            cluster_number: u32::from_be_bytes(cluster_number),
        })
    }
}

/// A device that is being extracted.
struct ExtractedDevice<'a> {
    name: &'a str,
    size: u64,
    output: SparseOutput<'a>,
    /// Bitmap of the clusters that have been read.
    seen_clusters: Vec<u8>,
}

impl ExtractedDevice<'_> {
    /// Fails if the cluster was seen before or lies outside the device.
    fn mark_seen(&mut self, cluster_number: u32) -> Result<(), ImportError> {
        let is_in_device = u64::from(cluster_number) * CLUSTER_BYTES < self.size;
        let bit = 1 << (cluster_number % 8);
        match self.seen_clusters.get_mut(cluster_number as usize / 8) {
            Some(seen) if *seen & bit == 0 && is_in_device => {
                *seen |= bit;
                Ok(())
            }
            _ => Err(damaged(format!(
                "cluster {cluster_number} of `{}` is repeated or past its end",
                self.name
            ))),
        }
    }

    /// Returns the extracted file, or fails if the archive did not list all of its clusters.
    fn finish(self) -> Result<PathBuf, ImportError> {
        let seen: u64 = self
            .seen_clusters
            .iter()
            .map(|bits| u64::from(bits.count_ones()))
            .sum();
        let missing = self.size.div_ceil(CLUSTER_BYTES) - seen;
        if missing > 0 {
            return Err(damaged(format!(
                "{missing} clusters of `{}` are missing",
                self.name
            )));
        }
        self.output.finish()
    }
}

fn damaged(detail: impl ToString) -> ImportError {
    ImportError::damaged("vma", detail)
}

/// Reads the header of a plain or compressed VMA. Returns `None` if the file is not a VMA.
pub(super) fn header(path: &Path) -> Result<Option<Header>, ImportError> {
    with_decompressed(path, read_header)
}

/// Extracts the devices with the given ids into scratch files, and returns the path of each.
pub(super) fn extract(
    job: &Job<'_>,
    path: &Path,
    device_ids: &[u8],
) -> Result<BTreeMap<u8, PathBuf>, ImportError> {
    with_decompressed(path, |source| {
        let header = read_header(source)?.ok_or_else(|| damaged("it has changed"))?;
        let mut targets = BTreeMap::new();
        for (name, &Device { id, size }) in &header.devices {
            if !device_ids.contains(&id) {
                continue;
            }
            job.check_disk_size(size)?;
            let nesting_depth = 0;
            let mut output = job.output("vma", nesting_depth)?;
            let cluster_count = size.div_ceil(CLUSTER_BYTES);
            let seen_clusters = vec![0; cluster_count.div_ceil(8) as usize];
            // Give the file its full size, as one hole.
            output.skip_to(size)?;
            targets.insert(
                id,
                ExtractedDevice {
                    name,
                    size,
                    output,
                    seen_clusters,
                },
            );
        }

        loop {
            let extent_header = read_up_to(source, EXTENT_HEADER_BYTES)?;
            let is_end_of_archive = extent_header.is_empty();
            if is_end_of_archive {
                break;
            }
            extract_extent(source, extent_header, &header.uuid, &mut targets)?;
            job.check_running()?;
        }

        let mut paths = BTreeMap::new();
        for (id, target) in targets {
            paths.insert(id, target.finish()?);
        }
        Ok(paths)
    })
}

/// Calls `work` with a reader of the decompressed archive. Decompression runs on a second thread and feeds a
/// pipe, so the decompressed archive is never stored.
fn with_decompressed<T>(
    path: &Path,
    work: impl FnOnce(&mut dyn Read) -> Result<T, ImportError>,
) -> Result<T, ImportError> {
    let mut source = BufReader::new(File::open(path)?);
    let Content::Packed(packing) = detect(&File::open(path)?)? else {
        return work(&mut source);
    };
    let (mut reader, mut writer) = io::pipe()?;
    std::thread::scope(|scope| {
        let decoder = scope.spawn(move || decompress_into_pipe(packing, source, &mut writer));
        let result = work(&mut reader);
        // Closing the pipe stops the decoder if `work` returned before the end of the archive.
        drop(reader);
        let decoder_result = decoder
            .join()
            .map_err(|_| io::Error::other("the decoder failed"))?;
        // A damaged compressed stream is the cause of whatever `work` reports, so its error comes first.
        decoder_result?;
        result
    })
}

/// It is not an error if the reader closes the pipe early.
fn decompress_into_pipe(
    packing: Packing,
    source: BufReader<File>,
    pipe: &mut io::PipeWriter,
) -> Result<(), ImportError> {
    // The callback can stop the decompression only with an error, so a closed pipe becomes `Cancelled`.
    let mut write_to_pipe = |data: &mut dyn Read| match io::copy(data, &mut *pipe) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ImportError::Cancelled),
        Err(error) => Err(ImportError::damaged(packing.name(), error)),
    };
    match unpack::decompress(packing, source, &mut write_to_pipe) {
        Ok(()) | Err(ImportError::Cancelled) => Ok(()),
        Err(error) => Err(error),
    }
}

fn read_up_to(source: &mut dyn Read, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    source.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Verifies the MD5 checksum stored at the given offset. The checksum covers all of `bytes` with its own
/// field zeroed; this function leaves the field zeroed.
fn verify_checksum(bytes: &mut [u8], offset: usize) -> bool {
    let Some(field) = bytes
        .get_mut(offset..)
        .and_then(|rest| rest.first_chunk_mut::<16>())
    else {
        return false;
    };
    let stored = std::mem::take(field);
    Md5::digest(bytes)[..] == stored
}

fn read_header(source: &mut dyn Read) -> Result<Option<Header>, ImportError> {
    let mut head = read_up_to(source, FIXED_HEADER_BYTES)?;
    if !has_magic(&head, 0, b"VMA\0") {
        return Ok(None);
    }
    let version = be32(&head, VERSION_OFFSET);
    let size = be32(&head, HEADER_SIZE_OFFSET).unwrap_or(0);
    if version != Some(1) || !(FIXED_HEADER_BYTES..=MAX_HEADER_BYTES).contains(&size) {
        return Err(damaged("its header has an unknown version or size"));
    }
    head.extend(read_up_to(source, size - FIXED_HEADER_BYTES)?);
    if !verify_checksum(&mut head, CHECKSUM_OFFSET) {
        return Err(damaged("the checksum of its header does not match"));
    }

    let read_config = |index: usize| {
        let name = read_blob(&head, CONFIG_NAMES_OFFSET + POINTER_BYTES * index)?;
        let text = read_blob(&head, CONFIG_DATA_OFFSET + POINTER_BYTES * index)?;
        Some((name, text))
    };
    let read_device = |id: u8| {
        // A device's entry has the pointer to its name first, and its size at byte 8.
        let start = DEVICES_OFFSET + DEVICE_ENTRY_BYTES * usize::from(id);
        let name = read_blob(&head, start)?;
        let size = be64(&head, start + 8)?;
        Some((name, Device { id, size }))
    };
    Ok(Some(Header {
        uuid: array(&head, UUID_OFFSET).unwrap_or_default(),
        configs: (0..MAX_CONFIGS).filter_map(read_config).collect(),
        devices: (1..=u8::MAX).filter_map(read_device).collect(),
    }))
}

/// Follows the pointer at `pointer_offset` into the header's blob buffer, and returns that blob as text. A
/// blob is a 16-bit length followed by the data. Returns `None` if the pointer is unused (0) or out of range.
fn read_blob(head: &[u8], pointer_offset: usize) -> Option<String> {
    let buffer_start = be32(head, BLOB_BUFFER_POINTER_OFFSET)?;
    let offset = be32(head, pointer_offset).filter(|offset| *offset > 0)?;
    let start = (buffer_start + offset) as usize;
    // The specification says that all numbers are big-endian, but Proxmox writes the blob length as
    // little-endian.
    let length = usize::from(array(head, start).map(u16::from_le_bytes)?);
    let data = head.get(start + 2..start + 2 + length)?;
    Some(text::decode(data))
}

/// Reads the clusters that follow `extent_header` in `source`, and writes them to the matching targets.
fn extract_extent(
    source: &mut dyn Read,
    mut extent_header: Vec<u8>,
    archive_uuid: &[u8],
    targets: &mut BTreeMap<u8, ExtractedDevice<'_>>,
) -> Result<(), ImportError> {
    if !has_magic(&extent_header, 0, b"VMAE")
        || !has_magic(&extent_header, UUID_OFFSET, archive_uuid)
        || !verify_checksum(&mut extent_header, EXTENT_CHECKSUM_OFFSET)
    {
        return Err(damaged(
            "the header of an extent is incomplete or does not match its checksum",
        ));
    }
    let mut cluster = vec![0; CLUSTER_BYTES as usize];
    let (entries, _) = extent_header[EXTENT_ENTRIES_OFFSET..].as_chunks::<8>();
    for entry in entries.iter().copied().filter_map(ClusterEntry::parse) {
        let has_data = entry.stored_blocks != 0;
        if has_data {
            read_cluster(source, entry.stored_blocks, &mut cluster)?;
        }
        // The data of a device that is not extracted was read only to skip it.
        let Some(target) = targets.get_mut(&entry.device_id) else {
            continue;
        };
        target.mark_seen(entry.cluster_number)?;
        if has_data {
            let offset = u64::from(entry.cluster_number) * CLUSTER_BYTES;
            // The last cluster may reach past the end of the device.
            let length = CLUSTER_BYTES.min(target.size - offset) as usize;
            target.output.write_at(offset, &cluster[..length])?;
        }
    }
    Ok(())
}

/// Reads the blocks that `mask` marks as stored, and fills the others with zeros.
fn read_cluster(source: &mut dyn Read, mask: u16, cluster: &mut [u8]) -> Result<(), ImportError> {
    for (index, block) in cluster.chunks_mut(BLOCK_BYTES).enumerate() {
        if mask & (1 << index) == 0 {
            block.fill(0);
        } else {
            source
                .read_exact(block)
                .map_err(|_| damaged("it ends inside an extent"))?;
        }
    }
    Ok(())
}
