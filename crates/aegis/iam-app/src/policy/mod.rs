//! Functions on a snapshot of the authorization policy: lookups, permission checks, and the writes that a
//! change needs. Nothing here does I/O.

pub(crate) mod checks;
pub(crate) mod members;
mod organisation_limits;
pub(crate) mod paths;
pub(crate) mod provision;
pub(crate) mod reserved_names;
pub(crate) mod revocations;
pub(crate) mod writes;
