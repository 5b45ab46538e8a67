//! `hearth cluster`: backups, restores, repair, key rotation and upgrades of the whole cluster.
//!
//! The commands that set up the node on this machine are in `crate::cluster`.

pub(super) mod backup;
#[cfg(target_os = "linux")]
pub(super) mod repair;
#[cfg(target_os = "linux")]
pub(super) mod restore;
pub(super) mod rollout;
pub(super) mod rotate_keys;
pub(super) mod upgrade;
