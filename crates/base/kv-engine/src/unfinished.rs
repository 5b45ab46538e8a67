//! Cleans up a database whose creation was interrupted.
//!
//! fjall creates a lock file, an empty keyspaces directory, a journal and finally a marker file. If the
//! marker is missing at the next open, fjall creates the files again and fails on the existing journal. No
//! data was ever written to such a database.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::error::EngineError;

/// The marker file. This name and the three below are defined by fjall.
pub(crate) const MARKER_FILE: &str = "version";
const LOCK_FILE: &str = "lock";
pub(crate) const KEYSPACES_DIR: &str = "keyspaces";
const FIRST_JOURNAL_FILE: &str = "0.jnl";

/// Removes the files left by a process that was killed while creating a database. Does nothing if `path`
/// holds a complete database or none at all.
///
/// # Errors
/// Fails if another process is creating the database, or if there are keyspaces but no marker. The latter is
/// corruption, so nothing is deleted.
pub(crate) fn clear(path: &Path) -> Result<(), EngineError> {
    let io_error = |error: io::Error| EngineError::Io {
        path: path.to_owned(),
        reason: error.to_string(),
    };
    if !is_unfinished(path).map_err(io_error)? {
        return Ok(());
    }
    let lock = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path.join(LOCK_FILE))
        .map_err(io_error)?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => EngineError::Locked {
            path: path.to_owned(),
        },
        TryLockError::Error(error) => io_error(error),
    })?;
    // Check again, because the previous holder of the lock may have finished creating the database.
    if !is_unfinished(path).map_err(io_error)? {
        return Ok(());
    }
    if has_entries(&path.join(KEYSPACES_DIR)).map_err(io_error)? {
        return Err(EngineError::Damaged {
            path: path.to_owned(),
            reason: format!("it has keyspaces, but its file `{MARKER_FILE}` is missing or empty"),
        });
    }
    tracing::info!(path = %path.display(), "recreating an incompletely created database");
    for name in [FIRST_JOURNAL_FILE, MARKER_FILE] {
        match fs::remove_file(path.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_error(error)),
            _ => {}
        }
    }
    Ok(())
}

/// Whether a process has the database in `path` open.
pub(crate) fn is_locked(path: &Path) -> bool {
    let lock = File::open(path.join(LOCK_FILE));
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

fn is_unfinished(path: &Path) -> io::Result<bool> {
    match fs::metadata(path.join(MARKER_FILE)) {
        Ok(marker) => Ok(marker.len() == 0),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Ok(path.join(FIRST_JOURNAL_FILE).try_exists()? || has_entries(&path.join(KEYSPACES_DIR))?)
        }
        Err(error) => Err(error),
    }
}

fn has_entries(dir: &Path) -> io::Result<bool> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
