//! What an operator does to members that do not run: check a backup, restore one, look at data folders, recover from
//! a lost majority. And the picture that a running member gives away as a backup. `etcd` reads and writes etcd's snapshots.
//!
//! ```text
//!  Maintenance.Snapshot ── picture ──> format ──> FILE ──> backup (checks) ──> restore ──┐
//!                                                                                        ├─> build ─> folder (in place)
//!  DATA of a survivor ── inspect ──> recover (applies the rest of its log on a copy) ────┘
//! ```
//!
//! Invariants:
//! 1. what comes of it is another cluster: other ids and, unless the bump is 0, revisions far ahead with all
//!    history before that forgotten;
//! 2. old data is never changed nor deleted: folders are built beside their place and exchanged (`folder`);
//! 3. members of one new cluster begin with equal states and the same first entry.

mod backup;
mod build;
mod error;
mod etcd;
mod folder;
mod format;
#[cfg(test)]
mod guard_tests;
mod inspect;
mod picture;
mod recover;
mod restore;

pub(crate) use backup::check_with;
pub use backup::{BackupError, BackupInfo, Checksum, check_backup};
pub use error::OfflineError;
pub use etcd::export;
pub(crate) use etcd::{Export, RestoredCluster, restored_cluster, stopped_cluster};
pub use folder::FolderError;
pub(crate) use folder::set_aside;
pub(crate) use format::{Picture, WriteEnd};
pub use inspect::{Condition, Inspection, inspect, others_with_leader};
pub(crate) use picture::{Maker, take as take_picture};
pub use recover::{RecoverOptions, Recovered, recover};
pub(crate) use restore::replace_with_etcd_database;
pub use restore::{RestoreOptions, Restored, default_bump, restore, restore_with};

/// How far revisions jump unless told otherwise: more than any cluster writes between two backups that matter.
pub const DEFAULT_BUMP: u32 = 1_000_000;
