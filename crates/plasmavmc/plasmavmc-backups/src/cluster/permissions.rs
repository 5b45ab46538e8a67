//! The permissions for cluster backups.

pub(crate) const CREATE_PERMISSION: &str = "cluster.backup.create";
pub(super) const DELETE_PERMISSION: &str = "cluster.backup.delete";
pub(super) const LIST_PERMISSION: &str = "cluster.backup.list";
pub(super) const SET_PERMISSION: &str = "cluster.backup.set";
