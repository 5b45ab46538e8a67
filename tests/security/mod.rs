//! Permissions and isolation between tenants.

mod applications;
mod credentials;
pub(crate) mod database_keys;
mod databases;
mod frame;
pub(crate) mod isolation;
mod people;
mod projects;
pub(crate) mod rights;
mod sessions;
pub(crate) mod trust;
