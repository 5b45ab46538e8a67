//! Converts imported UEFI variables and TPM state to the formats that OVMF and swtpm on a node read.

use crate::ImportError;
use crate::bytes::{has_magic, is_zero, le32, le64};

/// Upper bound on the size of a firmware state file. The Proxmox volume that holds the state can be larger.
pub(super) const MAX_STATE_BYTES: u64 = 4 << 20;

/// The layout of an OVMF variable store (`OvmfPkg/Include/Fdf/VarStore.fdf.inc`).
struct StoreLayout {
    /// Offset at which the variable area ends.
    variables_end: usize,
    /// Offset of the fault-tolerant write header.
    write_header_offset: usize,
    size: usize,
}

/// The store of OVMF's 2 MB build.
const SMALL: StoreLayout = StoreLayout {
    variables_end: 0xe000,
    write_header_offset: 0xf000,
    size: 0x2_0000,
};
/// The store of OVMF's 4 MB build.
const LARGE: StoreLayout = StoreLayout {
    variables_end: 0x4_0000,
    write_header_offset: 0x4_1000,
    size: 0x8_4000,
};
// A store begins with a firmware volume header and a variable store header. Constants that end in `_AT` are
// the byte offsets of their fields.
const VOLUME_LENGTH_AT: usize = 0x20;
const VOLUME_SIGNATURE_AT: usize = 0x28;
const VOLUME_CHECKSUM_AT: usize = 0x32;
const VOLUME_BLOCK_COUNT_AT: usize = 0x38;
const VARIABLE_AREA_SIZE_AT: usize = 0x58;
const VOLUME_BLOCK_BYTES: usize = 4 << 10;
const VOLUME_HEADER_BYTES: usize = 0x48;
const FIRST_VARIABLE_OFFSET: usize = 0x64;
const VARIABLE_HEADER_BYTES: usize = 60;
/// The value of a variable's state byte (`VAR_ADDED`) when the variable is valid and not deleted.
const VARIABLE_ADDED: u8 = 0x3f;

/// Returns the variable store in the 4 MB layout, the only one that current distributions ship. The result is
/// empty if the source volume was never written.
pub(super) fn uefi_variables(bytes: &[u8]) -> Result<Vec<u8>, ImportError> {
    if is_zero(bytes) {
        return Ok(Vec::new());
    }
    match firmware_volume(bytes) {
        Some(store) if store.len() == LARGE.size => Ok(store.to_vec()),
        Some(store) if store.len() == SMALL.size => Ok(convert_to_large_layout(store)),
        _ => Err(ImportError::unusable(
            "the UEFI variables are truncated, or not those of OVMF",
            "copy them again, or import without them: --skip-disk efivars",
        )),
    }
}

/// Returns the firmware volume at the start of `bytes`, or `None` if it is missing or truncated.
fn firmware_volume(bytes: &[u8]) -> Option<&[u8]> {
    if !has_magic(bytes, VOLUME_SIGNATURE_AT, b"_FVH") {
        return None;
    }
    let length = usize::try_from(le64(bytes, VOLUME_LENGTH_AT)?).ok()?;
    bytes.get(..length)
}

/// Converts a store from the 2 MB layout to the 4 MB layout.
fn convert_to_large_layout(small: &[u8]) -> Vec<u8> {
    const ERASED_FLASH: u8 = 0xff;
    const WRITE_HEADER_BYTES: usize = 32;
    let mut large = vec![ERASED_FLASH; LARGE.size];
    large[..SMALL.variables_end].copy_from_slice(&small[..SMALL.variables_end]);
    let write_header = &small[SMALL.write_header_offset..][..WRITE_HEADER_BYTES];
    large[LARGE.write_header_offset..][..WRITE_HEADER_BYTES].copy_from_slice(write_header);

    // Update the fields that depend on the layout's size.
    for (offset, value) in [
        (VOLUME_LENGTH_AT, LARGE.size),
        (VOLUME_BLOCK_COUNT_AT, LARGE.size / VOLUME_BLOCK_BYTES),
        (VARIABLE_AREA_SIZE_AT, LARGE.variables_end - VOLUME_HEADER_BYTES),
    ] {
        large[offset..offset + 4].copy_from_slice(&(value as u32).to_le_bytes());
    }

    // Recompute the checksum, so that the 16-bit words of the volume header sum to zero.
    large[VOLUME_CHECKSUM_AT..][..2].fill(0);
    let (words, _) = large[..VOLUME_HEADER_BYTES].as_chunks::<2>();
    let mut checksum = 0_u16;
    for word in words {
        checksum = checksum.wrapping_sub(u16::from_le_bytes(*word));
    }
    large[VOLUME_CHECKSUM_AT..][..2].copy_from_slice(&checksum.to_le_bytes());
    large
}

/// Returns whether Secure Boot is active: a platform key is enrolled, and enforcement is not disabled.
pub(super) fn has_secure_boot(store: &[u8]) -> bool {
    let has_platform_key = find_variable(store, "PK").is_some();
    has_platform_key && find_variable(store, "SecureBootEnable") != Some(&[0])
}

/// Returns the data of the valid variable called `name`.
fn find_variable<'a>(store: &'a [u8], name: &str) -> Option<&'a [u8]> {
    // Names are stored in UTF-16, with a terminating NUL.
    let encoded_name: Vec<u8> = name
        .encode_utf16()
        .chain([0])
        .flat_map(u16::to_le_bytes)
        .collect();
    let mut offset = FIRST_VARIABLE_OFFSET;
    // A variable is a header, a UTF-16 name and the data. The header has a start marker at offset 0, the
    // state at 2, the name's length at 36 and the data's length at 40.
    while has_magic(store, offset, b"\xaa\x55") {
        let name_length = le32(store, offset + 36)? as usize;
        let data_length = le32(store, offset + 40)? as usize;
        let body = store.get(offset + VARIABLE_HEADER_BYTES..)?;
        let (stored_name, rest) = body.split_at_checked(name_length)?;
        let data = rest.get(..data_length)?;
        if stored_name == encoded_name && has_magic(store, offset + 2, &[VARIABLE_ADDED]) {
            return Some(data);
        }
        offset = (offset + VARIABLE_HEADER_BYTES + name_length + data_length).next_multiple_of(4);
    }
    None
}

/// Returns the contents of swtpm's `tpm2-00.permall` file, or nothing if the state was never written.
///
/// `bytes` is either that file or, from Proxmox, swtpm's linear format (`swtpm_nvstore_linear.h`) with the
/// file as its first entry.
pub(super) fn tpm_state(bytes: &[u8]) -> Result<Vec<u8>, ImportError> {
    // The linear format has the offset and the length of its first entry at bytes 12 and 16.
    let first_entry = || {
        let offset = le32(bytes, 12)? as usize;
        let length = le32(bytes, 16)? as usize;
        bytes.get(offset..)?.get(..length)
    };
    // The magic number is `swtpmlin`, stored little-endian.
    let is_linear_format = has_magic(bytes, 0, b"nilmptws");
    let state = if is_linear_format {
        first_entry()
    } else {
        Some(bytes)
    };
    match state {
        Some(state) if is_zero(state) => Ok(Vec::new()),
        // The state has its own total length at byte 6, which reveals a truncated copy.
        Some(state) if crate::bytes::be32(state, 6) == Some(state.len() as u64) => Ok(state.to_vec()),
        _ => Err(ImportError::unusable(
            "the TPM state is truncated, or not that of swtpm",
            "copy it again, or import without it: --skip-disk tpm",
        )),
    }
}
