//! Permissions and isolation between tenants.

mod applications;
pub(crate) mod database_keys;
mod databases;
pub(crate) mod isolation;
pub(crate) mod kindling;
mod people;
pub(crate) mod rights;
pub(crate) mod trust;
