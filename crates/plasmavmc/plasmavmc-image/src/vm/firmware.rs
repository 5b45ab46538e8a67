//! Brings UEFI variables and TPM state into the forms that a node's OVMF and swtpm read.

use crate::ImportError;
use crate::bytes::{has, is_zero, le32, le64};

/// No state is larger, although Proxmox's volumes can be.
pub(super) const MAX_BYTES: u64 = 4 << 20;
/// The variable stores of OVMF's 2 MB and 4 MB builds (`OvmfPkg/Include/Fdf/VarStore.fdf.inc`): the end of the variables, the
/// offset of the fault-tolerant write header, and the size.
const SMALL: (usize, usize, usize) = (0xe000, 0xf000, 0x2_0000);
const LARGE: (usize, usize, usize) = (0x4_0000, 0x4_1000, 0x8_4000);
const VOLUME_HEADER_BYTES: usize = 0x48;
const FIRST_VARIABLE_AT: usize = 0x64;
const VARIABLE_HEADER_BYTES: usize = 60;
const VARIABLE_ADDED: u8 = 0x3f;

/// The store in the 4 MB layout, the only one that current distributions have. Empty if the volume was never written.
pub(super) fn uefi_variables(bytes: &[u8]) -> Result<Vec<u8>, ImportError> {
    if is_zero(bytes) {
        return Ok(Vec::new());
    }
    let store = le64(bytes, 0x20)
        .filter(|_| has(bytes, 0x28, b"_FVH"))
        .and_then(|size| bytes.get(..usize::try_from(size).ok()?));
    match store {
        Some(store) if store.len() == LARGE.2 => Ok(store.to_vec()),
        Some(store) if store.len() == SMALL.2 => Ok(enlarged(store)),
        _ => Err(ImportError::unusable(
            "the UEFI variables are truncated, or not those of OVMF",
            "copy them again, or import without them: --skip-disk efivars",
        )),
    }
}

fn enlarged(small: &[u8]) -> Vec<u8> {
    let mut large = vec![0xff; LARGE.2];
    large[..SMALL.0].copy_from_slice(&small[..SMALL.0]);
    large[LARGE.1..][..32].copy_from_slice(&small[SMALL.1..][..32]);
    // The volume's length, its number of blocks, and the size of the variables.
    for (at, value) in [
        (0x20, LARGE.2),
        (0x38, LARGE.2 >> 12),
        (0x58, LARGE.0 - VOLUME_HEADER_BYTES),
    ] {
        large[at..at + 4].copy_from_slice(&(value as u32).to_le_bytes());
    }
    large[0x32..0x34].fill(0);
    let words = large[..VOLUME_HEADER_BYTES]
        .as_chunks()
        .0
        .iter()
        .map(|word| u16::from_le_bytes(*word));
    let checksum = words.fold(0, u16::wrapping_sub);
    large[0x32..0x34].copy_from_slice(&checksum.to_le_bytes());
    large
}

/// Whether a platform key is enrolled, and enforcement is not switched off.
pub(super) fn has_secure_boot(store: &[u8]) -> bool {
    variable(store, "PK").is_some() && variable(store, "SecureBootEnable") != Some(&[0])
}

fn variable<'a>(store: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let wanted: Vec<u8> = name
        .encode_utf16()
        .chain([0])
        .flat_map(u16::to_le_bytes)
        .collect();
    let mut at = FIRST_VARIABLE_AT;
    while has(store, at, b"\xaa\x55") {
        let (name, rest) = store
            .get(at + VARIABLE_HEADER_BYTES..)?
            .split_at_checked(le32(store, at + 36)? as usize)?;
        let data = rest.get(..le32(store, at + 40)? as usize)?;
        if name == wanted && has(store, at + 2, &[VARIABLE_ADDED]) {
            return Some(data);
        }
        at = (at + VARIABLE_HEADER_BYTES + name.len() + data.len()).next_multiple_of(4);
    }
    None
}

/// The file `tpm2-00.permall`. Proxmox has it as the first entry of swtpm's linear format (`swtpm_nvstore_linear.h`).
pub(super) fn tpm_state(bytes: &[u8]) -> Result<Vec<u8>, ImportError> {
    let entry = || {
        bytes
            .get(le32(bytes, 12)? as usize..)?
            .get(..le32(bytes, 16)? as usize)
    };
    match if has(bytes, 0, b"nilmptws") {
        entry()
    } else {
        Some(bytes)
    } {
        Some(state) if is_zero(state) => Ok(Vec::new()),
        // Its header ends with the total length.
        Some(state) if crate::bytes::be32(state, 6) == Some(state.len() as u64) => Ok(state.to_vec()),
        _ => Err(ImportError::unusable(
            "the TPM state is truncated, or not that of swtpm",
            "copy it again, or import without it: --skip-disk tpm",
        )),
    }
}
