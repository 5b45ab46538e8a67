//! Validation of a VM's settings, when it is created and whenever it is changed.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::VmRequest;
use plasmavmc_store::records::VmRecord;

use crate::vm::{DEFAULT_STOP_TIMEOUT_S, MAX_STOP_TIMEOUT_S, invalid};

const MAX_DESCRIPTION_BYTES: usize = 8 << 10;
const MAX_START_ORDER: u32 = 9999;
const MAX_START_DELAY_S: u32 = 3600;

/// Validates the settings, both on their own and against the VM's hypervisor and size.
pub(crate) fn validate(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    crate::hardware::validate(settings, vm)?;
    crate::resize::validate_limits(settings, vm)?;
    crate::platform::validate(settings, &vm.hypervisor)?;
    for (name, value, min, max) in [
        ("start_order", settings.start_order, 0, MAX_START_ORDER),
        ("start_delay_s", settings.start_delay_s, 0, MAX_START_DELAY_S),
        (
            "shutdown_timeout_s",
            settings.shutdown_timeout_s,
            1,
            MAX_STOP_TIMEOUT_S,
        ),
    ] {
        if let Some(value) = value.filter(|value| !(min..=max).contains(value)) {
            return Err(invalid(format!("invalid `{name}` of {value}")).hint(format!("use {min} to {max}")));
        }
    }
    Ok(())
}

pub(crate) fn check_description(text: &str) -> Result<(), ApiError> {
    if text.len() > MAX_DESCRIPTION_BYTES || text.contains(|c: char| c.is_control() && !"\t\r\n".contains(c))
    {
        return Err(invalid("invalid description")
            .hint("use at most 8 KiB of text, without control characters other than tabs and line breaks"));
    }
    Ok(())
}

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
