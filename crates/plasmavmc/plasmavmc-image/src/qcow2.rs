//! Checks a qcow2 file before any guest or tool opens it.
//!
//! A qcow2 file may name a backing file or an external data file, which QEMU would then read from the host.
//! QEMU also reads zeros past the end of a file, so it opens a truncated image without an error.
//!
//! The layout is specified in QEMU's `docs/interop/qcow2.txt`. Numbers are big-endian.

use std::fs::File;

use crate::ImportError;
use crate::bytes::{SECTOR, be32, be64, read_at};

const HEAD_BYTES: u64 = 4096;
// Constants that end in `_AT` are the byte offsets of header fields.
const VERSION_AT: usize = 4;
const BACKING_FILE_OFFSET_AT: usize = 8;
const CLUSTER_BITS_AT: usize = 20;
const SIZE_AT: usize = 24;
const CRYPT_METHOD_AT: usize = 32;
const L1_SIZE_AT: usize = 36;
const L1_OFFSET_AT: usize = 40;
const REFCOUNT_TABLE_OFFSET_AT: usize = 48;
const REFCOUNT_TABLE_CLUSTERS_AT: usize = 56;
const INCOMPATIBLE_FEATURES_AT: usize = 72;
const HEADER_LENGTH_AT: usize = 100;
/// The feature bit that marks an image as corrupt. QEMU refuses to write to such an image.
const CORRUPT: u64 = 1 << 1;
const EXTERNAL_DATA_FILE: u64 = 1 << 2;
const EXTENDED_L2: u64 = 1 << 4;
/// Dirty, corrupt, external data file, compression type, extended L2 entries.
const KNOWN_FEATURES: u64 = 0b1_1111;
/// The extension that names an external data file.
const DATA_FILE_NAME_EXTENSION: u64 = 0x4441_5441;
/// QEMU's own limits on the L1 table and the refcount table.
const MAX_L1_BYTES: u64 = 32 << 20;
const MAX_REFCOUNT_TABLE_BYTES: u64 = 8 << 20;
/// Bits 9 to 55 of a table entry.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
// Flags of an L2 entry.
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZEROS: u64 = 1;
/// The number of subclusters into which an extended L2 entry divides its cluster.
const SUBCLUSTERS: u64 = 32;

#[derive(Debug, PartialEq, Eq)]
struct Header {
    size: u64,
    cluster_bits: u64,
    extended_l2: bool,
    l1_table: Table,
    refcount_table: Table,
}

/// The location of a table in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Table {
    offset: u64,
    bytes: u64,
}

fn damaged(detail: impl ToString) -> ImportError {
    ImportError::damaged("qcow2", detail)
}

fn not_self_contained(reference: &'static str) -> ImportError {
    ImportError::NotSelfContained {
        format: "qcow2",
        reference,
    }
}

/// Checks that the image is self-contained and complete, and returns the size of its disk.
pub(crate) fn check(file: &File) -> Result<u64, ImportError> {
    let header = parse_header(&read_at(file, 0, HEAD_BYTES)?)?;
    check_complete(file, &header)?;
    Ok(header.size)
}

/// Like [`check`], but for an image in a backing chain (a *layer*), which may have a backing file.
pub(crate) fn check_layer(file: &File) -> Result<(), ImportError> {
    let mut head = read_at(file, 0, HEAD_BYTES)?;
    // Hide the backing file from `parse_header`, by zeroing the 8-byte field that locates its name.
    for byte in head.iter_mut().skip(BACKING_FILE_OFFSET_AT).take(8) {
        *byte = 0;
    }
    check_complete(file, &parse_header(&head)?)
}

fn parse_header(head: &[u8]) -> Result<Header, ImportError> {
    let truncated = || damaged("it ends before the header does");
    let u32_at = |offset| be32(head, offset).ok_or_else(truncated);
    let u64_at = |offset| be64(head, offset).ok_or_else(truncated);
    let version = u32_at(VERSION_AT)?;
    if !(2..=3).contains(&version) {
        return Err(damaged("its version is neither 2 nor 3"));
    }
    if u64_at(BACKING_FILE_OFFSET_AT)? != 0 {
        return Err(not_self_contained("names a backing file"));
    }
    let cluster_bits = u32_at(CLUSTER_BITS_AT)?;
    if !(9..=21).contains(&cluster_bits) {
        return Err(damaged("its cluster size is not possible"));
    }
    if u32_at(CRYPT_METHOD_AT)? != 0 {
        return Err(ImportError::Encrypted("qcow2"));
    }
    let features = if version == 3 {
        u64_at(INCOMPATIBLE_FEATURES_AT)?
    } else {
        0
    };
    if features & EXTERNAL_DATA_FILE != 0
        || (version == 3 && names_data_file(head, u32_at(HEADER_LENGTH_AT)?))
    {
        return Err(not_self_contained("keeps its data in another file"));
    }
    if features & CORRUPT != 0 {
        return Err(damaged(
            "it is marked as corrupt; `qemu-img check -r all FILE` may repair it",
        ));
    }
    if features & !KNOWN_FEATURES != 0 {
        return Err(damaged("it uses features that this version does not know"));
    }
    let header = Header {
        size: u64_at(SIZE_AT)?,
        cluster_bits,
        extended_l2: features & EXTENDED_L2 != 0,
        l1_table: Table {
            offset: u64_at(L1_OFFSET_AT)?,
            bytes: u32_at(L1_SIZE_AT)? * 8,
        },
        refcount_table: Table {
            offset: u64_at(REFCOUNT_TABLE_OFFSET_AT)?,
            bytes: u32_at(REFCOUNT_TABLE_CLUSTERS_AT)? << cluster_bits,
        },
    };
    if header.l1_table.bytes > MAX_L1_BYTES || header.refcount_table.bytes > MAX_REFCOUNT_TABLE_BYTES {
        return Err(damaged("its tables are larger than QEMU allows"));
    }
    if header.size == 0 {
        return Err(damaged("its disk has a size of zero"));
    }
    Ok(header)
}

/// Returns whether a header extension names an external data file. Each extension is a type, a length and
/// data padded to 8 bytes. Type 0 ends the list.
fn names_data_file(head: &[u8], header_length: u64) -> bool {
    let mut offset = header_length as usize;
    // `head` has only the first 4 KiB, but QEMU writes no extension beyond that. Missing a later one is
    // harmless, because QEMU ignores the name unless the feature bit is set, which the caller checks.
    while let (Some(kind), Some(length)) = (be32(head, offset), be32(head, offset + 4)) {
        match kind {
            0 => break,
            DATA_FILE_NAME_EXTENSION => return true,
            _ => offset += 8 + length.next_multiple_of(8) as usize,
        }
    }
    false
}

/// Checks that every table and every cluster of the disk is within the file.
fn check_complete(file: &File, header: &Header) -> Result<(), ImportError> {
    let file_bytes = file.metadata()?.len();
    let require_in_file = |offset: u64, length: u64| {
        let end = offset.saturating_add(length);
        // The file of a running VM may have grown since the check began.
        if length > 0 && end > file_bytes && end > file.metadata()?.len() {
            return Err(damaged(format!(
                "it refers to data past its end at byte {file_bytes}"
            )));
        }
        Ok(())
    };
    let read_table = |table: Table| -> Result<Vec<u64>, ImportError> {
        require_in_file(table.offset, table.bytes)?;
        let bytes = read_at(file, table.offset, table.bytes)?;
        let (words, _) = bytes.as_chunks::<8>();
        Ok(words.iter().copied().map(u64::from_be_bytes).collect())
    };

    // Each refcount block must at least begin inside the file.
    for refcount_entry in read_table(header.refcount_table)? {
        require_in_file(refcount_entry & OFFSET_MASK, 1)?;
    }

    // Follow the L1 table to each L2 table, and that to each data cluster.
    let cluster_bytes = 1 << header.cluster_bits;
    let words_per_entry = if header.extended_l2 { 2 } else { 1 };
    let entries_per_table = cluster_bytes / 8 / words_per_entry;
    let mut table_count = 0;
    for (l1_index, l1_entry) in (0..).zip(read_table(header.l1_table)?) {
        if l1_entry & OFFSET_MASK == 0 {
            continue;
        }
        let l2_table = read_table(Table {
            offset: l1_entry & OFFSET_MASK,
            bytes: cluster_bytes,
        })?;
        // Each L2 table has a cluster of its own, so a valid file has no more tables than clusters. Without
        // this bound, a small file could make the check read the same table millions of times.
        table_count += 1;
        if table_count > file_bytes / cluster_bytes {
            return Err(damaged("its tables overlap"));
        }
        for (l2_index, entry) in (0..).zip(l2_table.chunks(words_per_entry as usize)) {
            let guest_offset = (l1_index * entries_per_table + l2_index) * cluster_bytes;
            let (offset, length) = stored_range(entry, header.cluster_bits);
            // The disk may end inside its last cluster.
            let bytes_left_in_disk = header.size.saturating_sub(guest_offset);
            require_in_file(offset, length.min(bytes_left_in_disk))?;
        }
    }
    Ok(())
}

/// Returns the offset and minimum length of the bytes that an L2 entry refers to. The entry is one word, the
/// cluster's descriptor. An extended entry has a bitmap of subclusters as its second word.
fn stored_range(entry: &[u64], cluster_bits: u64) -> (u64, u64) {
    let cluster_bytes = 1 << cluster_bits;
    match *entry {
        // A compressed cluster, with either kind of entry.
        [descriptor, ..] if descriptor & COMPRESSED != 0 => {
            // The low 62 bits hold a byte offset and, above it, a sector count of `cluster_bits - 8` bits.
            let offset_bits = 62 - (cluster_bits - 8);
            let offset = descriptor & ((1 << offset_bits) - 1);
            let extra_sectors = (descriptor & (COMPRESSED - 1)) >> offset_bits;
            // The data ends somewhere in the last sector.
            (offset / SECTOR * SECTOR, extra_sectors * SECTOR + 1)
        }
        // An allocated cluster with data.
        [descriptor] if descriptor & OFFSET_MASK != 0 && descriptor & READS_AS_ZEROS == 0 => {
            (descriptor & OFFSET_MASK, cluster_bytes)
        }
        // An extended entry. The low half of its bitmap marks the allocated subclusters.
        [descriptor, bitmap] => {
            // The file must reach the end of the last allocated subcluster.
            let needed_subclusters = SUBCLUSTERS - u64::from((bitmap as u32).leading_zeros());
            (
                descriptor & OFFSET_MASK,
                needed_subclusters * cluster_bytes / SUBCLUSTERS,
            )
        }
        // An unallocated or zero cluster needs no bytes in the file.
        _ => (0, 0),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use proptest::prelude::*;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// The length of a version 3 header, and so the offset of its first extension.
    const EXTENSIONS_AT: usize = 104;

    fn set_u32(bytes: &mut [u8], offset: usize, value: u32) {
        bytes[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
    }

    fn set_u64(bytes: &mut [u8], offset: usize, value: u64) {
        bytes[offset..offset + 8].copy_from_slice(&value.to_be_bytes());
    }

    fn set_extensions(head: &mut [u8], extensions: &[u8]) {
        head[EXTENSIONS_AT..EXTENSIONS_AT + extensions.len()].copy_from_slice(extensions);
    }

    /// Returns a valid header without tables or extensions.
    fn header() -> Vec<u8> {
        let mut head = vec![0; 512];
        head[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        set_u32(&mut head, CLUSTER_BITS_AT, 16);
        set_u64(&mut head, SIZE_AT, GIB);
        set_u32(&mut head, HEADER_LENGTH_AT, EXTENSIONS_AT as u32);
        head
    }

    fn check_bytes(bytes: &[u8]) -> Result<u64, ImportError> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        check(&file)
    }

    #[track_caller]
    fn assert_rejected(change: impl FnOnce(&mut Vec<u8>), expected: &str) {
        let mut head = header();
        change(&mut head);
        let message = check_bytes(&head).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn plain_images_pass_and_hostile_ones_do_not() {
        assert_eq!(check_bytes(&header()).unwrap(), GIB);
        assert_rejected(
            |head| set_u64(head, BACKING_FILE_OFFSET_AT, 256),
            "names a backing file",
        );
        assert_rejected(
            |head| set_u64(head, INCOMPATIBLE_FEATURES_AT, EXTERNAL_DATA_FILE),
            "data in another file",
        );
        assert_rejected(|head| set_extensions(head, b"DATA"), "data in another file");
        assert_rejected(
            |head| set_u64(head, INCOMPATIBLE_FEATURES_AT, CORRUPT),
            "marked as corrupt",
        );
        assert_rejected(|head| set_u32(head, CRYPT_METHOD_AT, 2), "encrypted");
        assert_rejected(|head| head.truncate(60), "it ends before the header does");
        assert_rejected(
            |head| set_u32(head, VERSION_AT, 4),
            "its version is neither 2 nor 3",
        );
        assert_rejected(|head| set_u64(head, SIZE_AT, 0), "a size of zero");
        assert_rejected(
            |head| set_u32(head, L1_SIZE_AT, 1 << 24),
            "larger than QEMU allows",
        );
        assert_rejected(|head| set_u32(head, L1_SIZE_AT, 256), "past its end");
        assert_rejected(
            |head| set_u64(head, INCOMPATIBLE_FEATURES_AT, 1 << 5),
            "does not know",
        );
        assert_rejected(|head| set_u32(head, CLUSTER_BITS_AT, 8), "its cluster size");
        assert_rejected(|head| set_u32(head, CLUSTER_BITS_AT, 22), "its cluster size");
        assert_rejected(
            |head| set_u32(head, REFCOUNT_TABLE_CLUSTERS_AT, 256),
            "larger than QEMU allows",
        );
        // The data file's extension comes after another one, whose single byte is padded to 8.
        assert_rejected(
            |head| set_extensions(head, b"NAME\0\0\0\x01x\0\0\0\0\0\0\0DATA"),
            "data in another file",
        );
    }

    // The layout of `small_image`, whose clusters have 512 bytes. The header is in the first.
    const L1_TABLE_AT: usize = 512;
    const L2_TABLE_AT: usize = 1024;
    const REFCOUNT_TABLE_AT: usize = 1536;
    const DATA_AT: usize = 2048;
    const END_OF_FILE: usize = 2560;

    /// Returns a valid image with one data cluster.
    fn small_image() -> Vec<u8> {
        let mut bytes = header();
        bytes.resize(END_OF_FILE, 0);
        set_u32(&mut bytes, CLUSTER_BITS_AT, 9);
        set_u32(&mut bytes, L1_SIZE_AT, 1);
        set_u64(&mut bytes, L1_OFFSET_AT, L1_TABLE_AT as u64);
        set_u64(&mut bytes, REFCOUNT_TABLE_OFFSET_AT, REFCOUNT_TABLE_AT as u64);
        set_u32(&mut bytes, REFCOUNT_TABLE_CLUSTERS_AT, 1);
        set_u64(&mut bytes, L1_TABLE_AT, L2_TABLE_AT as u64);
        set_u64(&mut bytes, L2_TABLE_AT, DATA_AT as u64);
        bytes
    }

    #[test]
    fn every_table_and_cluster_must_be_within_the_file() {
        let image = small_image();
        check_bytes(&image).unwrap();
        check_bytes(&image[..image.len() - 1]).unwrap_err();
        // Make the first entry of each table point past the end of the file.
        for (case, table_at) in [
            ("an L2 table", L1_TABLE_AT),
            ("data", L2_TABLE_AT),
            ("a refcount block", REFCOUNT_TABLE_AT),
        ] {
            let mut bytes = small_image();
            set_u64(&mut bytes, table_at, END_OF_FILE as u64);
            let message = check_bytes(&bytes).unwrap_err().to_string();
            assert!(message.contains("past its end"), "{case}: {message}");
        }
    }

    #[test]
    fn a_layer_may_name_a_backing_file_but_must_pass_every_other_check() {
        for (offset, value, is_accepted) in [
            (BACKING_FILE_OFFSET_AT, 256, true),
            (INCOMPATIBLE_FEATURES_AT, EXTERNAL_DATA_FILE, false),
            (L2_TABLE_AT, END_OF_FILE as u64, false),
        ] {
            let mut bytes = small_image();
            set_u64(&mut bytes, offset, value);
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&bytes).unwrap();
            assert_eq!(check_layer(&file).is_ok(), is_accepted, "byte {offset}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_cause_a_panic(
            changes in prop::collection::vec((8..1536_usize, any::<u8>()), 0..40),
            length in 0..2048_usize,
        ) {
            // Clusters of 512 bytes: the header, an L1 table of one entry, and its L2 table.
            let mut bytes = header();
            bytes.resize(2048, 0);
            set_u32(&mut bytes, CLUSTER_BITS_AT, 9);
            set_u32(&mut bytes, L1_SIZE_AT, 1);
            set_u64(&mut bytes, L1_OFFSET_AT, L1_TABLE_AT as u64);
            set_u64(&mut bytes, L1_TABLE_AT, L2_TABLE_AT as u64);
            for (offset, byte) in changes {
                bytes[offset] = byte;
            }
            for bytes in [&bytes[..], &bytes[..length]] {
                if let Ok(size) = check_bytes(bytes) {
                    prop_assert!(size > 0);
                }
            }
        }
    }
}
