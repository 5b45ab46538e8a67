//! The engine's error type.

use std::path::PathBuf;

/// An error from the storage engine.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EngineError {
    /// Compaction needs more free disk space.
    #[error(
        "compacting `{path}` needs {needed} bytes of free disk space; delete other files, or enlarge the disk"
    )]
    NoSpace {
        path: PathBuf,
        /// The free space required, in bytes.
        needed: u64,
    },
    /// A compaction was aborted, because it would have stalled writers.
    #[error("compacting `{path}` would stall the present writes; try again when there are fewer")]
    Busy { path: PathBuf },
    /// Another process has the database open.
    #[error("the database in `{path}` is in use by another process; stop that process first")]
    Locked { path: PathBuf },
    /// A checksum or the structure of the files is invalid.
    #[error("the database in `{path}` is damaged: {reason}; see docs/runbooks/damaged-store.md")]
    Damaged {
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// A read or write failed. After a failed write or sync, no more writes succeed until the engine is
    /// reopened.
    #[error(
        "the database in `{path}` cannot be read or written: {reason}; check the free space, the permissions and the disk"
    )]
    Io {
        path: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// The log could not be synced before a checkpoint. No more writes succeed until the engine is reopened.
    #[error("the state cannot be written, because its log cannot be synced: {0}")]
    WriteAhead(String),
    /// A checkpoint panicked. No more writes succeed until the engine is reopened.
    #[error("writing the state ended with an internal error; restart the process")]
    CheckpointPanicked,
    /// The keyspace name is invalid.
    #[error("`{0}` is not a valid keyspace name; use 1 to 64 of a-z, 0-9, _ and -")]
    Name(String),
    /// The keyspace was not opened on this engine.
    #[error("keyspace `{0}` is not open")]
    NoKeyspace(String),
    /// A key is empty or too long.
    #[error("a key has {0} bytes; 1 to {max} are allowed", max = crate::keyspace::MAX_KEY_BYTES)]
    Key(usize),
    /// The imported data is not a complete, valid export.
    #[error("the imported data is not a complete export: {0}; fetch it again")]
    Import(&'static str),
    /// The simulated disk crashed after this engine was opened.
    #[error("the simulated disk has crashed; open the engine again")]
    Crashed,
}
