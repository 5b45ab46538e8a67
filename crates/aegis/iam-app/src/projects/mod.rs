//! The hierarchy of organisations, folders and projects, with quotas and the deletion of projects.

pub(crate) mod admin;
mod deleted;
mod deletion;
mod folders;
pub(crate) mod quotas;
mod services;
