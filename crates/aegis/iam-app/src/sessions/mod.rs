//! Sessions and the cluster's own access tokens: issuance, refresh, exchange and revocation.

mod active;
pub(crate) mod browser;
pub(crate) mod exchange;
mod expiry;
pub(crate) mod refresh;
pub(crate) mod revocation;
pub(crate) mod tokens;
