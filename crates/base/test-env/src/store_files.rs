//! Finds the files in the data directory of a Chainfire member or a FlareDB store, and flips bits in them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A kind of file of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFile {
    /// The largest table of the storage engine.
    Table,
    /// The manifest that lists that table.
    Manifest,
    /// The file that names that manifest.
    Current,
    Journal,
    /// The newest file of the Raft log.
    RaftLog,
    /// The file with this path in the data directory.
    Named(&'static str),
}

impl StoreFile {
    /// The kinds whose damage requires a new replica.
    pub const REBUILT: [Self; 6] = [
        Self::Table,
        Self::Manifest,
        Self::Current,
        Self::Journal,
        Self::RaftLog,
        Self::Named("state/version"),
    ];

    /// Flips a bit in the used part of this file in the data directory `dir`, and returns the file's path.
    /// Flipping it again undoes that.
    ///
    /// # Errors
    /// Fails if there is no such file.
    pub fn flip_bit(self, dir: &Path) -> io::Result<PathBuf> {
        let path = self.path(dir)?;
        let file = File::options().read(true).write(true).open(&path)?;
        let offset = match self {
            // These files end in unused space. The offsets are in their first records.
            Self::Journal => 30,
            Self::RaftLog => 90,
            Self::Named("raft/MARK") => 0,
            _ => file.metadata()?.len() * 2 / 3,
        };
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ 1], offset)?;
        Ok(path)
    }

    fn path(self, dir: &Path) -> io::Result<PathBuf> {
        match self {
            Self::Table => largest_table(dir),
            Self::Current => Ok(largest_table(dir)?.with_file_name("../current")),
            Self::Manifest => {
                let current = Self::Current.path(dir)?;
                let number = fs::read(&current)?.first_chunk().copied();
                let number = u64::from_le_bytes(number.ok_or(io::ErrorKind::InvalidData)?);
                Ok(current.with_file_name(format!("v{number}")))
            }
            Self::Journal => last_with_extension(&dir.join("state"), "jnl"),
            Self::RaftLog => last_with_extension(&dir.join("raft"), "raftlog"),
            Self::Named(name) => Ok(dir.join(name)),
        }
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn largest_table(dir: &Path) -> io::Result<PathBuf> {
    let keyspaces = entries(&dir.join("state/keyspaces")).into_iter();
    let tables = keyspaces.flat_map(|keyspace| entries(&keyspace.join("tables")));
    let largest = tables.max_by_key(|table| table.metadata().map_or(0, |metadata| metadata.len()));
    largest.ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn last_with_extension(dir: &Path, extension: &str) -> io::Result<PathBuf> {
    let files = entries(dir).into_iter();
    let last = files
        .filter(|file| file.extension().is_some_and(|found| found == extension))
        .max();
    last.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Lists the directories in which the replica in `dir` has set damaged files aside.
#[must_use]
pub fn archives(dir: &Path) -> Vec<PathBuf> {
    let mut paths = entries(dir);
    paths.retain(|path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("damaged-"))
    });
    paths
}

/// Whether the replica in `dir` has set files aside, and has finished its repair.
#[must_use]
pub fn is_repaired(dir: &Path) -> bool {
    !archives(dir).is_empty() && !dir.join("repair.json").exists()
}

/// Whether the replica in `dir` has recorded that `obstacle` keeps it from being rebuilt.
#[must_use]
pub fn is_blocked_by(dir: &Path, obstacle: &str) -> bool {
    fs::read_to_string(dir.join("repair.json")).is_ok_and(|record| record.contains(obstacle))
}

/// Deletes what the replica in `dir` has set aside.
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn delete_archives(dir: &Path) -> io::Result<()> {
    archives(dir).iter().try_for_each(fs::remove_dir_all)
}
