//! The VM settings that other requests obey: the shutdown timeout and deletion protection.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_store::records::VmRecord;

pub(crate) const DEFAULT_STOP_TIMEOUT_S: u32 = 60;
pub const MAX_STOP_TIMEOUT_S: u32 = 3600;

/// Returns the seconds that a guest gets to shut down when the request specifies no timeout.
pub(crate) fn shutdown_timeout_s(settings: &VmSettings) -> u32 {
    settings.shutdown_timeout_s.unwrap_or(DEFAULT_STOP_TIMEOUT_S)
}

/// Fails if the VM is protected from being deleted or overwritten.
pub fn check_unprotected(vm: &VmRecord) -> Result<(), ApiError> {
    if !vm.settings.deletion_protection {
        return Ok(());
    }
    let name = &vm.name;
    let message = format!("VM `{name}` has deletion protection");
    Err(
        ApiError::new(ErrorKind::FailedPrecondition, message).hint(format!(
            "turn it off with `hearth vm update {name} --deletion-protection false`"
        )),
    )
}
