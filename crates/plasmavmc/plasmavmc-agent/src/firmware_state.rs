//! Distinguishes lost firmware state (UEFI variables and TPM state) from state that a user has reset.
//!
//! The marker of a reset is durable before any file is removed, so a crash during a reset does not look like
//! data loss.

use std::path::Path;

use hearth_disk::durable;
use plasmavmc_client::agent::VmSpec;
use plasmavmc_hypervisor::kvm::state_files;

use crate::error::VmError;
use crate::volumes::VolumeError;

/// Marker file that shows that firmware state was replaced deliberately. It is removed once the control plane
/// has the new list of files.
pub(crate) const STATE_RESET_MARKER: &str = "firmware-reset";

/// Marks the firmware state as deliberately reset. Call this before removing state files at a user's request.
pub(crate) fn expect_state_reset(directory: &Path) -> Result<(), VmError> {
    let path = directory.join(STATE_RESET_MARKER);
    if directory.exists() {
        durable::write(&path, b"", 0o600).map_err(VolumeError::io("write", &path))?;
    }
    Ok(())
}

/// Fails if the VM needs one of the `absent` state files, unless they were removed deliberately.
pub(crate) fn check_state(directory: &Path, spec: &VmSpec, absent: &[String]) -> Result<(), VolumeError> {
    let settings = spec.settings().unwrap_or_default();
    let needed = state_files::required_files(
        directory,
        settings.has_uefi(),
        settings.has_secure_boot(),
        settings.tpm == Some(true),
    );
    let missing = needed
        .into_iter()
        .find(|file| absent.iter().any(|name| name == file.name));
    match missing {
        Some(file) if !directory.join(STATE_RESET_MARKER).exists() => Err(VolumeError::Missing(file.path)),
        _ => Ok(()),
    }
}
