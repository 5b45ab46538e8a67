//! Checks the headers of vmdk, vhd, vhdx, vdi and qed files before `qemu-img` sees them.
//!
//! QEMU opens the extents of a vmdk descriptor as soon as it opens the image, and reads a differencing VHD as
//! if it had no parent. This module rejects both kinds of file.

use std::fs::File;

use crate::ImportError;
use crate::bytes::{SECTOR, be32, has_magic, le32, le64, read_at};
use crate::detect::{DiskFormat, VHD_COOKIE, vhd_footer};

const HAS_PARENT: &str = "is a snapshot or differencing disk that needs its parent disk";
const IS_EXTENT: &str = "is only one part of a disk that is split over several files";

/// Maximum number of bytes read from a vmdk's embedded descriptor.
const MAX_DESCRIPTOR_BYTES: u64 = 1 << 20;
/// Offset and length of the range in which QEMU looks for the parent's name, regardless of what the header
/// says.
const VMDK_DEFAULT_DESCRIPTOR_OFFSET: u64 = SECTOR;
const VMDK_DEFAULT_DESCRIPTOR_BYTES: u64 = 20 * SECTOR;
const VHD_DISK_TYPE_OFFSET: usize = 60;
const VHD_DIFFERENCING: u64 = 4;
const VDI_DYNAMIC: u64 = 1;
const VDI_STATIC: u64 = 2;
const QED_BACKING_FILE: u64 = 1;
const VHDX_REGION_TABLE_OFFSET: u64 = 192 << 10;
const VHDX_TABLE_BYTES: u64 = 64 << 10;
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
    let reference = match format {
        DiskFormat::Vmdk => vmdk_reference(file, &head)?,
        DiskFormat::Vhd => vhd_has_parent(file, &head)?.then_some(HAS_PARENT),
        DiskFormat::Vhdx => vhdx_has_parent(file)?.then_some(HAS_PARENT),
        DiskFormat::Vdi => {
            let image_type = le32(&head, 0x4c);
            match image_type {
                Some(VDI_DYNAMIC | VDI_STATIC) => None,
                // The other types are undo and differencing images.
                _ => Some(HAS_PARENT),
            }
        }
        DiskFormat::Qed => match le64(&head, 16) {
            Some(features) if features & QED_BACKING_FILE != 0 => Some("names a backing file"),
            _ => None,
        },
        DiskFormat::Qcow2 | DiskFormat::Raw => None,
    };
    match reference {
        Some(reference) => Err(ImportError::NotSelfContained {
            format: format.name(),
            reference,
        }),
        None => Ok(()),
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
    let capacity = field(12);
    if capacity == 0 {
        return Ok(Some("is a descriptor whose data is in other files"));
    }
    // The header has the descriptor's offset at byte 28 and its size at byte 36, both in sectors.
    let length = field(36).saturating_mul(SECTOR).min(MAX_DESCRIPTOR_BYTES);
    let descriptor = read_at(file, field(28).saturating_mul(SECTOR), length)?;
    if (descriptor.len() as u64) < length {
        return Err(ImportError::damaged("vmdk", "it ends inside its descriptor"));
    }
    let descriptor = String::from_utf8_lossy(&descriptor);
    let default_descriptor = read_at(
        file,
        VMDK_DEFAULT_DESCRIPTOR_OFFSET,
        VMDK_DEFAULT_DESCRIPTOR_BYTES,
    )?;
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
    Ok((!is_single_file).then_some(IS_EXTENT))
}

/// Checks both copies of the footer. A dynamic VHD begins with a copy, and QEMU reads only that one.
fn vhd_has_parent(file: &File, head: &[u8]) -> Result<bool, ImportError> {
    let footer = vhd_footer(file)?.ok_or_else(|| ImportError::damaged("vhd", "its footer is missing"))?;
    let is_differencing = |footer: &[u8]| {
        has_magic(footer, 0, VHD_COOKIE) && be32(footer, VHD_DISK_TYPE_OFFSET) == Some(VHD_DIFFERENCING)
    };
    Ok(is_differencing(&footer) || is_differencing(head))
}

/// QEMU also rejects a differencing VHDX, but only with "Operation not supported". This check gives a clearer
/// error.
fn vhdx_has_parent(file: &File) -> Result<bool, ImportError> {
    // The region table and the metadata table each consist of a header and 32-byte entries that begin with a
    // GUID, followed at byte 16 by the offset of their data. A missing entry is left for QEMU to report.
    let entry = |table_offset, header_bytes, guid| -> std::io::Result<Option<Vec<u8>>> {
        let table = read_at(file, table_offset, VHDX_TABLE_BYTES)?;
        let mut entries = table.get(header_bytes..).unwrap_or_default().chunks(32);
        Ok(entries.find(|entry| entry.starts_with(guid)).map(<[u8]>::to_vec))
    };
    let region = entry(VHDX_REGION_TABLE_OFFSET, 16, VHDX_METADATA_REGION)?;
    let Some(metadata_offset) = region.and_then(|region| le64(&region, 16)) else {
        return Ok(false);
    };
    let item = entry(metadata_offset, 32, VHDX_FILE_PARAMETERS)?;
    let Some(offset) = item.and_then(|item| le32(&item, 16)) else {
        return Ok(false);
    };
    let parameters = read_at(file, metadata_offset.saturating_add(offset), 8)?;
    Ok(le32(&parameters, 4).is_some_and(|flags| flags & VHDX_HAS_PARENT != 0))
}
