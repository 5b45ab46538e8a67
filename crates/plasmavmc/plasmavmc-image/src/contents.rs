//! Inspects the first sectors of a disk to find its partitions, its file system and the firmware that can
//! boot it.
//!
//! Throughout, `head` is the first [`HEAD_BYTES`] of the disk, or all of a smaller disk.

use crate::bytes::{SECTOR, array, be32, be64, has_magic, is_zero, le32, le64};
use crate::{ImportError, Kind};

/// Enough for a GPT with 128 entries and for the superblock of Btrfs.
pub(crate) const HEAD_BYTES: u64 = 128 << 10;

/// The part of the MBR that holds boot code (UEFI specification, section 5.2.1).
const BOOT_CODE_BYTES: usize = 440;
// Constants that end in `_AT` are the byte offsets of fields within their structure.
const MBR_ENTRIES_OFFSET: usize = 446;
const MBR_ENTRY_FIRST_SECTOR_AT: usize = 8;
const MBR_ENTRY_SECTOR_COUNT_AT: usize = 12;
// The status byte of an MBR entry.
const MBR_INACTIVE: u8 = 0;
const MBR_BOOTABLE: u8 = 0x80;
// The partition type of an MBR entry.
const MBR_UNUSED: u8 = 0;
const MBR_PROTECTIVE: u8 = 0xee;
const MBR_EFI_SYSTEM: u8 = 0xef;

const GPT_HEADER_OFFSET: usize = 512;
const GPT_TABLE_SECTOR_AT: usize = 72;
const GPT_ENTRY_COUNT_AT: usize = 80;
const GPT_ENTRY_SIZE_AT: usize = 84;
const GPT_MIN_ENTRY_BYTES: u64 = 128;
const GPT_ENTRY_LAST_SECTOR_AT: usize = 40;
/// The GUID C12A7328-F81F-11D2-BA4B-00A0C93EC93B in on-disk byte order.
const GPT_EFI_SYSTEM: &[u8] = b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";

const ISO_DESCRIPTOR_OFFSET: usize = 0x8000;
const ISO_BLOCK_COUNT_AT: usize = 80;
const ISO_BLOCK_SIZE_AT: usize = 128;

const EXT_SUPERBLOCK_OFFSET: usize = 1024;
const EXT_BLOCK_COUNT_AT: usize = 4;
const EXT_BLOCK_SHIFT_AT: usize = 0x18;
const EXT_MAGIC_AT: usize = 0x38;

struct Partition {
    end_bytes: u64,
    is_efi_system: bool,
}

pub(crate) fn has_boot_signature(head: &[u8]) -> bool {
    has_magic(head, 510, b"\x55\xaa")
}

/// Returns whether the image has an ISO 9660 or a pure UDF file system (ECMA-167, part 2).
pub(crate) fn is_optical(head: &[u8]) -> bool {
    is_iso(head) || has_magic(head, ISO_DESCRIPTOR_OFFSET + 1, b"BEA01")
}

pub(crate) fn kind(head: &[u8]) -> Kind {
    if !is_optical(head) {
        Kind::Disk
    } else if has_boot_signature(head) {
        Kind::HybridIso
    } else {
        Kind::Iso
    }
}

fn is_iso(head: &[u8]) -> bool {
    has_magic(head, ISO_DESCRIPTOR_OFFSET + 1, b"CD001")
}

/// Detects a file system or volume that occupies the whole disk. Returns its description, and its size if
/// that is easy to read.
pub(crate) fn file_system(head: &[u8]) -> Option<(&'static str, Option<u64>)> {
    if has_magic(head, EXT_SUPERBLOCK_OFFSET + EXT_MAGIC_AT, b"\x53\xef") {
        return Some(("ext2/3/4 file system", ext_size(head)));
    }
    if has_magic(head, 0, b"XFSB") {
        let block_bytes = be32(head, 4)?;
        let blocks = be64(head, 8)?;
        return Some(("XFS file system", block_bytes.checked_mul(blocks)));
    }
    if has_magic(head, 0, b"hsqs") {
        let bytes_used = le64(head, 40);
        return Some(("SquashFS file system", bytes_used));
    }
    let others: [(usize, &[u8], &str); 5] = [
        (0x1_0040, b"_BHRfS_M", "Btrfs file system"),
        (3, b"NTFS    ", "NTFS file system"),
        (1024, b"\xe2\xe1\xf5\xe0", "EROFS file system"),
        (0, b"LUKS\xba\xbe", "LUKS volume"),
        (512, b"LABELONE", "LVM physical volume"),
    ];
    for (offset, magic, description) in others {
        if has_magic(head, offset, magic) {
            return Some((description, None));
        }
    }
    None
}

fn ext_size(head: &[u8]) -> Option<u64> {
    let blocks = le32(head, EXT_SUPERBLOCK_OFFSET + EXT_BLOCK_COUNT_AT)?;
    // The block size is 1 KiB shifted left by this field, and at most 64 KiB.
    let shift = le32(head, EXT_SUPERBLOCK_OFFSET + EXT_BLOCK_SHIFT_AT).filter(|shift| *shift <= 6)?;
    Some(blocks * (1024 << shift))
}

fn iso_size(head: &[u8]) -> Option<u64> {
    let block_bytes = array(head, ISO_DESCRIPTOR_OFFSET + ISO_BLOCK_SIZE_AT).map(u16::from_le_bytes)?;
    let blocks = le32(head, ISO_DESCRIPTOR_OFFSET + ISO_BLOCK_COUNT_AT)?;
    Some(blocks * u64::from(block_bytes))
}

/// Returns `None` if the first sector has no valid MBR partition table.
fn mbr_partitions(head: &[u8]) -> Option<Vec<Partition>> {
    let mut partitions = Vec::new();
    for index in 0..4 {
        let entry: [u8; 16] = array(head, MBR_ENTRIES_OFFSET + 16 * index)?;
        let [status, _, _, _, kind, ..] = entry;
        // Any other status means that this is the boot sector of a file system, which has code or text here.
        if !matches!(status, MBR_INACTIVE | MBR_BOOTABLE) {
            return None;
        }
        if kind != MBR_UNUSED && kind != MBR_PROTECTIVE {
            let first_sector = le32(&entry, MBR_ENTRY_FIRST_SECTOR_AT)?;
            let sectors = le32(&entry, MBR_ENTRY_SECTOR_COUNT_AT)?;
            partitions.push(Partition {
                end_bytes: (first_sector + sectors) * SECTOR,
                is_efi_system: kind == MBR_EFI_SYSTEM,
            });
        }
    }
    Some(partitions)
}

/// Parses a GPT (UEFI specification, section 5.3). Returns `None` if the disk has no valid GPT header.
fn gpt_partitions(head: &[u8]) -> Option<Vec<Partition>> {
    let header = head
        .get(GPT_HEADER_OFFSET..)
        .filter(|header| header.starts_with(b"EFI PART"))?;
    let table_offset = le64(header, GPT_TABLE_SECTOR_AT)?.checked_mul(SECTOR)?;
    let count = le32(header, GPT_ENTRY_COUNT_AT)?;
    let entry_bytes = le32(header, GPT_ENTRY_SIZE_AT).filter(|size| *size >= GPT_MIN_ENTRY_BYTES)?;

    // Only the entries that lie within `head` are read.
    let table_start = usize::try_from(table_offset).ok()?;
    let table = head.get(table_start..).unwrap_or_default();
    let entries = table.chunks_exact(usize::try_from(entry_bytes).ok()?);
    let mut partitions = Vec::new();
    for entry in entries.take(usize::try_from(count).ok()?) {
        // An entry starts with its type GUID, which is zero if the entry is unused.
        let is_used = !has_magic(entry, 0, &[0; 16]);
        if is_used && let Some(last_sector) = le64(entry, GPT_ENTRY_LAST_SECTOR_AT) {
            partitions.push(Partition {
                end_bytes: last_sector.saturating_add(1).saturating_mul(SECTOR),
                is_efi_system: entry.starts_with(GPT_EFI_SYSTEM),
            });
        }
    }
    // Count the table itself as a partition, to detect a file that is truncated inside it.
    partitions.push(Partition {
        end_bytes: table_offset.saturating_add(count * entry_bytes),
        is_efi_system: false,
    });
    Some(partitions)
}

fn partitions(head: &[u8]) -> Vec<Partition> {
    if !has_boot_signature(head) {
        return Vec::new();
    }
    gpt_partitions(head)
        .or_else(|| mbr_partitions(head))
        .unwrap_or_default()
}

/// Fails if a disk of `size` bytes is shorter than its partition table or file system says.
fn check_length(head: &[u8], size: u64) -> Result<(), ImportError> {
    let partitions_end = partitions(head).iter().map(|partition| partition.end_bytes).max();
    let (structure, needed) = if is_iso(head) {
        // The partitions of a hybrid ISO are ignored, because they are rounded up past the end of the file.
        ("ISO 9660 file system", iso_size(head))
    } else if let Some(end) = partitions_end {
        ("partition table", Some(end))
    } else if let Some(description_and_size) = file_system(head) {
        description_and_size
    } else {
        return Ok(());
    };
    match needed {
        Some(needed) if needed > size => Err(ImportError::ShortDisk {
            structure,
            needed,
            size,
        }),
        _ => Ok(()),
    }
}

/// Rejects a raw disk that is shorter than its partition table or file system requires, which is the only
/// sign of truncation in a raw file. Otherwise returns the result of [`boot_warning`].
pub(crate) fn check_raw(head: &[u8], size: u64) -> Result<Option<String>, ImportError> {
    check_length(head, size)?;
    Ok(boot_warning(head, size))
}

/// Returns a warning if a VM may not boot from this disk. This is not an error, because the disk is still
/// usable as a volume.
pub(crate) fn boot_warning(head: &[u8], size: u64) -> Option<String> {
    if let Err(ImportError::ShortDisk {
        structure, needed, ..
    }) = check_length(head, size)
    {
        return Some(format!(
            "the disk has {size} bytes, but its {structure} needs {needed}: it was probably made from a truncated file"
        ));
    }
    if is_optical(head) || has_boot_code(head) || needs_uefi(head) {
        return None;
    }
    Some(
        "the disk has no BIOS boot code and no EFI system partition, so a QEMU VM will not boot from it; it can serve as a \
         volume, or as a root file system under Firecracker"
            .to_owned(),
    )
}

fn has_boot_code(head: &[u8]) -> bool {
    has_boot_signature(head) && head.get(..BOOT_CODE_BYTES).is_some_and(|code| !is_zero(code))
}

/// Whether the disk has an EFI system partition and nothing for a BIOS to run.
pub(crate) fn needs_uefi(head: &[u8]) -> bool {
    !has_boot_code(head) && partitions(head).iter().any(|partition| partition.is_efi_system)
}
