//! CD and DVD images, and the firmware that they boot with (El Torito 1.0; UEFI specification, section 13.3.2.1).

use std::fs::File;
use std::io;
use std::path::Path;

use crate::bytes::{has_magic, le32, read_at};
use crate::contents;

const SECTOR: u64 = 2048;
const BOOT_RECORD_OFFSET: u64 = 17 * SECTOR;
const ENTRY_BYTES: usize = 32;
/// The first byte of the validation entry (0x01) and of section headers (0x90, 0x91). In each, the second
/// byte is the platform id.
const HEADER_IDS: [u8; 3] = [0x01, 0x90, 0x91];
const PLATFORM_EFI: u8 = 0xef;
const BOOTABLE_ENTRY: u8 = 0x88;
const NO_EMULATION: u8 = 0;
/// Where the boot record has the sector number of the boot catalog.
const CATALOG_POINTER_OFFSET: usize = 0x47;

/// Whether a raw file is a CD or DVD image.
#[must_use]
pub fn is_iso_file(path: &Path) -> bool {
    let head = File::open(path).and_then(|file| read_at(&file, 0, contents::HEAD_BYTES));
    head.is_ok_and(|head| contents::is_optical(&head))
}

/// Whether the image has boot entries for UEFI and none for a BIOS.
pub(crate) fn needs_uefi(file: &File) -> io::Result<bool> {
    let record = read_at(file, BOOT_RECORD_OFFSET, SECTOR)?;
    // Without a boot record, the image does not boot at all.
    if !has_magic(&record, 0, b"\0CD001\x01EL TORITO") {
        return Ok(false);
    }
    let Some(sector) = le32(&record, CATALOG_POINTER_OFFSET) else {
        return Ok(false);
    };
    let catalog = read_at(file, sector * SECTOR, SECTOR)?;
    let (entries, _) = catalog.as_chunks::<ENTRY_BYTES>();

    // In the catalog, a header sets the platform for the boot entries that follow it.
    let mut platform = 0;
    let mut has_uefi_entry = false;
    for entry in entries {
        match *entry {
            [header, id, ..] if HEADER_IDS.contains(&header) => platform = id,
            [BOOTABLE_ENTRY, emulation, ..] => {
                let image_sector = le32(entry, 8).unwrap_or(0);
                let image = read_at(file, image_sector * SECTOR, 512)?;
                // Some ISO tools leave the platform id at its default, so also inspect the boot image: for
                // UEFI it is a FAT file system, and for a BIOS it is code. FAT12 and FAT16 have their name at
                // byte 54, and FAT32 at byte 82.
                let is_fat = emulation == NO_EMULATION
                    && (has_magic(&image, 54, b"FAT") || has_magic(&image, 82, b"FAT32"));
                let is_bios_entry = platform != PLATFORM_EFI && !is_fat;
                if is_bios_entry {
                    return Ok(false);
                }
                has_uefi_entry = true;
            }
            _ => {}
        }
    }
    Ok(has_uefi_entry)
}
