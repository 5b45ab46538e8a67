//! Parses the VM names in command-line arguments.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};

use crate::failure::fail;

/// Parses the name or ID of an existing VM. An invalid name gets an error that explains it, which is more helpful
/// than "not found".
pub(super) fn parse_vm_name(name: &str) -> Result<Name> {
    Name::or_id(name).map_err(|error| {
        fail(
            ErrorKind::InvalidArgument,
            format!("`{name}` is not a valid VM name: {error}"),
            "`hearth vm list` shows the names",
        )
    })
}
