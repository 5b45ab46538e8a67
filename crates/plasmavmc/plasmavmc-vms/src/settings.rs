//! Validation of a VM's settings, when it is created and whenever it is changed.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::VmRequest;
use plasmavmc_store::records::VmRecord;

/// Checks the settings against the rest of the VM.
pub(crate) fn validate(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    crate::hardware::validate(settings, vm)?;
    crate::resize::validate_limits(settings, vm)?;
    crate::platform::validate(settings, &vm.hypervisor)?;
    Ok(())
}

/// Refuses to delete or overwrite a protected VM.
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
