//! Parses the resource names in requests.

use hearth_service::error::ApiError;
use hearth_types::Name;
use plasmavmc_vms::error::invalid;

pub(crate) fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))
}
