//! The names of the subdirectories in a member's data directory.

/// Directory of the Raft log, relative to the data directory.
pub const LOG_DIR: &str = "raft";
/// Directory of the state, relative to the data directory.
pub const STATE_DIR: &str = "state";
