//! Checks the headers of vmdk, vhd, vhdx, vdi and qed files before `qemu-img` sees them.
//!
//! A vmdk *descriptor* is a text that lists the files (*extents*) with the disk's data. QEMU opens those
//! files as soon as it opens the image. A *differencing* disk holds only the changes to a parent disk, and
//! QEMU reads such a VHD as if it had no parent. This module rejects both kinds of file.

use std::fs::File;

use crate::ImportError;
use crate::bytes::{SECTOR, be32, has_magic, le32, le64, read_at};
use crate::detect::{DiskFormat, VHD_COOKIE, vhd_footer};

// The ways in which an image refers to other files. Each completes the sentence "the FORMAT image ...".
const HAS_PARENT: &str = "is a snapshot or differencing disk that needs its parent disk";
const IS_EXTENT: &str = "is only one part of a disk that is split over several files";

// Constants that end in `_AT` are the byte offsets of fields.

/// Maximum number of bytes read from a vmdk's embedded descriptor.
const MAX_DESCRIPTOR_BYTES: u64 = 1 << 20;
/// Offset and length of the range in which QEMU looks for the parent's name, regardless of what the header
/// says.
const VMDK_DEFAULT_DESCRIPTOR_OFFSET: u64 = SECTOR;
const VMDK_DEFAULT_DESCRIPTOR_BYTES: u64 = 20 * SECTOR;
const VMDK_CAPACITY_AT: usize = 12;
/// The header gives the offset and the size of the embedded descriptor in sectors.
const VMDK_DESCRIPTOR_OFFSET_AT: usize = 28;
const VMDK_DESCRIPTOR_SIZE_AT: usize = 36;
const VHD_DISK_TYPE_AT: usize = 60;
const VHD_DIFFERENCING: u64 = 4;
const VDI_IMAGE_TYPE_AT: usize = 0x4c;
const VDI_DYNAMIC: u64 = 1;
const VDI_STATIC: u64 = 2;
const QED_FEATURES_AT: usize = 16;
const QED_BACKING_FILE: u64 = 1;
const VHDX_REGION_TABLE_OFFSET: u64 = 192 << 10;
const VHDX_TABLE_BYTES: u64 = 64 << 10;
const VHDX_REGION_TABLE_HEADER_BYTES: usize = 16;
const VHDX_METADATA_TABLE_HEADER_BYTES: usize = 32;
/// An entry of either table begins with a GUID, which is followed by the offset of the entry's data.
const VHDX_ENTRY_BYTES: usize = 32;
const VHDX_ENTRY_OFFSET_AT: usize = 16;
/// 8B7CA206-4790-4B9A-B8FE-575F050F886E ([MS-VHDX] section 2.2.3.2).
const VHDX_METADATA_REGION: &[u8] = b"\x06\xa2\x7c\x8b\x90\x47\x9a\x4b\xb8\xfe\x57\x5f\x05\x0f\x88\x6e";
/// CAA16737-FA36-4D43-B3B6-33F0AA44E76B ([MS-VHDX] section 2.6.2).
const VHDX_FILE_PARAMETERS: &[u8] = b"\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b";
const VHDX_HAS_PARENT: u64 = 1 << 1;

/// Rejects an image that refers to other files or lacks its headers.
pub(crate) fn check(file: &File, format: DiskFormat) -> Result<(), ImportError> {
    let head = read_at(file, 0, SECTOR)?;
    if (head.len() as u64) < SECTOR {
        return Err(ImportError::damaged(format.name(), "it ends inside its header"));
    }
    match external_reference(file, format, &head)? {
        Some(reference) => Err(ImportError::NotSelfContained {
            format: format.name(),
            reference,
        }),
        None => Ok(()),
    }
}

/// Returns how an image refers to other files, or `None` if it is self-contained.
fn external_reference(
    file: &File,
    format: DiskFormat,
    head: &[u8],
) -> Result<Option<&'static str>, ImportError> {
    let has_parent = match format {
        DiskFormat::Vmdk => return vmdk_reference(file, head),
        DiskFormat::Qed => return Ok(qed_reference(head)),
        DiskFormat::Vhd => vhd_has_parent(file, head)?,
        DiskFormat::Vhdx => vhdx_has_parent(file)?,
        // The other types are undo and differencing images.
        DiskFormat::Vdi => !matches!(le32(head, VDI_IMAGE_TYPE_AT), Some(VDI_DYNAMIC | VDI_STATIC)),
        DiskFormat::Qcow2 | DiskFormat::Raw => false,
    };
    if has_parent {
        Ok(Some(HAS_PARENT))
    } else {
        Ok(None)
    }
}

fn qed_reference(head: &[u8]) -> Option<&'static str> {
    match le64(head, QED_FEATURES_AT) {
        Some(features) if features & QED_BACKING_FILE != 0 => Some("names a backing file"),
        _ => None,
    }
}

/// Returns how a vmdk refers to other files, or `None` if it is self-contained. See VMware's "Virtual Disk
/// Format 5.0", section "Hosted Sparse Extent Header".
fn vmdk_reference(file: &File, head: &[u8]) -> Result<Option<&'static str>, ImportError> {
    if !has_magic(head, 0, b"KDMV") {
        // The other vmdk variants that get here are ESXi's snapshot deltas.
        return Ok(Some(HAS_PARENT));
    }
    let field = |offset| le64(head, offset).unwrap_or(0);
    // With a capacity of zero QEMU follows the extents that the embedded descriptor lists.
    let capacity = field(VMDK_CAPACITY_AT);
    if capacity == 0 {
        return Ok(Some("is a descriptor whose data is in other files"));
    }

    // Read the embedded descriptor, both from where the header says and from QEMU's default place.
    let offset = field(VMDK_DESCRIPTOR_OFFSET_AT).saturating_mul(SECTOR);
    let length = field(VMDK_DESCRIPTOR_SIZE_AT)
        .saturating_mul(SECTOR)
        .min(MAX_DESCRIPTOR_BYTES);
    let descriptor = read_at(file, offset, length)?;
    if (descriptor.len() as u64) < length {
        return Err(ImportError::damaged("vmdk", "it ends inside its descriptor"));
    }
    let descriptor = String::from_utf8_lossy(&descriptor);
    let default_descriptor = read_at(
        file,
        VMDK_DEFAULT_DESCRIPTOR_OFFSET,
        VMDK_DEFAULT_DESCRIPTOR_BYTES,
    )?;

    // A descriptor refers to a parent by its file name or by its content ID (CID).
    let names_parent = |text: &str| text.contains("parentFileNameHint");
    if names_parent(&descriptor) || names_parent(&String::from_utf8_lossy(&default_descriptor)) {
        return Ok(Some(HAS_PARENT));
    }
    let descriptor_setting = |key: &str| {
        let mut pairs = descriptor.lines().filter_map(|line| line.split_once('='));
        let (_, value) = pairs.find(|(name, _)| name.trim().eq_ignore_ascii_case(key))?;
        Some(value.trim().trim_matches('"').to_ascii_lowercase())
    };
    let no_parent_cid = "ffffffff";
    if descriptor_setting("parentCID").is_some_and(|parent| parent != no_parent_cid) {
        return Ok(Some(HAS_PARENT));
    }

    let is_single_file = matches!(
        descriptor_setting("createType").as_deref(),
        Some("monolithicsparse" | "streamoptimized")
    );
    if is_single_file {
        Ok(None)
    } else {
        Ok(Some(IS_EXTENT))
    }
}

/// Checks both copies of the footer. A dynamic VHD begins with a copy, and QEMU reads only that one.
fn vhd_has_parent(file: &File, head: &[u8]) -> Result<bool, ImportError> {
    let footer = vhd_footer(file)?.ok_or_else(|| ImportError::damaged("vhd", "its footer is missing"))?;
    let is_differencing = |footer: &[u8]| {
        has_magic(footer, 0, VHD_COOKIE) && be32(footer, VHD_DISK_TYPE_AT) == Some(VHD_DIFFERENCING)
    };
    Ok(is_differencing(&footer) || is_differencing(head))
}

/// QEMU also rejects a differencing VHDX, but only with "Operation not supported". This check gives a clearer
/// error.
fn vhdx_has_parent(file: &File) -> Result<bool, ImportError> {
    // The region table locates the metadata table, which locates the file parameters. A missing entry is left
    // for QEMU to report.
    let region_table = read_at(file, VHDX_REGION_TABLE_OFFSET, VHDX_TABLE_BYTES)?;
    let region = find_vhdx_entry(
        &region_table,
        VHDX_REGION_TABLE_HEADER_BYTES,
        VHDX_METADATA_REGION,
    );
    let Some(metadata_offset) = region.and_then(|region| le64(region, VHDX_ENTRY_OFFSET_AT)) else {
        return Ok(false);
    };

    let metadata_table = read_at(file, metadata_offset, VHDX_TABLE_BYTES)?;
    let item = find_vhdx_entry(
        &metadata_table,
        VHDX_METADATA_TABLE_HEADER_BYTES,
        VHDX_FILE_PARAMETERS,
    );
    let Some(item_offset) = item.and_then(|item| le32(item, VHDX_ENTRY_OFFSET_AT)) else {
        return Ok(false);
    };

    // The file parameters are two 32-bit fields: the block size and the flags.
    let parameters = read_at(file, metadata_offset.saturating_add(item_offset), 8)?;
    Ok(le32(&parameters, 4).is_some_and(|flags| flags & VHDX_HAS_PARENT != 0))
}

fn find_vhdx_entry<'a>(table: &'a [u8], header_bytes: usize, guid: &[u8]) -> Option<&'a [u8]> {
    let entries = table.get(header_bytes..)?;
    entries
        .chunks(VHDX_ENTRY_BYTES)
        .find(|entry| entry.starts_with(guid))
}
