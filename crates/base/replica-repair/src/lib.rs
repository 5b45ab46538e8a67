//! Finds damage in the files of a Chainfire member or a FlareDB store, and replaces that replica with a new
//! one.
//!
//! ```text
//!   intact --damage found--> Damaged --removed by its cluster--> SettingAside --> Rebuilding --> intact
//!                              |  ^
//!                              '--'  no intact majority: the replica serves on, if its files can be opened
//! ```
//!
//! The phase is stored in the data directory (`hearth_node::damage`), so a repair continues after a crash. A
//! running process only records the damage and exits. The repair takes place at its next start.
//!
//! This crate does not know how a cluster removes and adds a replica. Each service implements [`Cluster`].
//!
//! Entry points: [`prepare_start`], [`record_damage`] and [`finish`] at start; [`Scrubber`]; [`IdentityFiles`].
//!
//! Invariants:
//! 1. The files stay in place until the other replicas have committed the removal of this one. That commit
//!    shows that a majority without it has every acknowledged write.
//! 2. A replica whose files were set aside returns only under a new ID, so it cannot vote twice.
//! 3. Damaged files are never deleted.

mod archive;
mod identity;
mod replace;
mod scrub;

pub use archive::set_file_aside;
pub use identity::IdentityFiles;
pub use replace::{Cluster, RepairError, finish, prepare_start, record_damage, record_divergence};
pub use scrub::{DamageFound, Scrubber};

/// The directory of the Raft log, relative to a replica's data directory.
const LOG_DIR: &str = "raft";
/// The directory of the storage engine.
const STATE_DIR: &str = "state";
