//! Users and groups, with their attributes, SSH keys, password rules and single-use links.

pub(crate) mod admin;
pub(crate) mod attributes;
pub(crate) mod default_groups;
pub(crate) mod groups;
mod links;
pub(crate) mod password_policy;
mod recovery;
mod ssh_keys;
