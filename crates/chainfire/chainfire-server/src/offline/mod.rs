//! Operations on stopped members: verify a backup, restore it, inspect data directories, and recover from
//! quorum loss. This module also produces the backup of a running member. The `etcd` submodule reads and
//! writes etcd's snapshot format.
//!
//! ```text
//!  running member --> backup file --> verify --> restore ------------+
//!                                                                    +--> build new data directory --> swap it in
//!  surviving data directory --> inspect --> recover (replay its log) +
//! ```
//!
//! Invariants:
//! 1. The result is a new cluster with new IDs. Unless the revision bump is 0, its revision jumps far ahead
//!    and all earlier history is compacted.
//! 2. Old data is never modified or deleted. A new data directory is built next to the old one and then
//!    swapped in (see `data_dir`). Recovery replays the log on a copy.
//! 3. All members of the new cluster start with identical state and the same first log entry.

mod backup;
mod build;
mod capture;
mod data_dir;
mod error;
mod etcd;
mod format;
#[cfg(test)]
mod guard_tests;
mod inspect;
mod recover;
mod restore;

pub(crate) use backup::check_with;
pub use backup::{BackupError, BackupInfo, Checksum, check_backup};
pub(crate) use capture::{BackupOrigin, capture_snapshot};
pub use data_dir::DataDirError;
pub(crate) use data_dir::set_aside;
pub use error::OfflineError;
pub use etcd::export;
pub(crate) use etcd::{Export, RestoredCluster, restored_cluster, stopped_cluster};
pub(crate) use format::{BackupWriteError, StateSnapshot};
pub use inspect::{Condition, Inspection, inspect, others_with_leader};
pub use recover::{RecoverOptions, RecoveryReport, recover};
pub(crate) use restore::replace_with_etcd_database;
pub use restore::{RestoreOptions, RestoreReport, default_bump, restore, restore_with};

/// Default amount by which a restore or recovery raises the revision. It is meant to exceed the number of
/// revisions that the old cluster wrote after the backup.
pub const DEFAULT_BUMP: u32 = 1_000_000;
