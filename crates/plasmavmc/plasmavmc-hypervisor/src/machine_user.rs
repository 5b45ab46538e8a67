//! The Unix user that the processes of a sandboxed VM run as.

use std::path::Path;

/// The first user ID for machines. Neither accounts nor containers use IDs from here on (see systemd's
/// `UIDS-GIDS.md`).
pub(crate) const FIRST_MACHINE_UID: u32 = 0x7000_0000;

/// Returns the user and group ID of the sandboxed machine in `dir`. The ID is a hash of the directory's name,
/// so a restarted agent computes the same ID. Two machines collide with a probability of 1 in 2^27.
pub(crate) fn machine_user_id(dir: &Path) -> u32 {
    FIRST_MACHINE_UID + stable_hash(dir.file_name().unwrap_or_default()) % (1 << 27)
}

/// Computes the FNV-1a hash, which unlike the standard hasher is the same in every build.
pub(crate) fn stable_hash(text: &std::ffi::OsStr) -> u32 {
    text.as_encoded_bytes()
        .iter()
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
        })
}
