//! Reads a store's files for a check of their checksums. All functions block.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use crate::file::STEP_BYTES;
use crate::{DutyCycle, UncachedFile, is_bad_sector};

const CACHED_STEP_BYTES: usize = 128 << 10;
/// How often [`confirm`] repeats a check whose findings keep changing.
const MAX_REPETITIONS: usize = 3;

/// Why a file did not pass its check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("`{path}` is damaged: {reason}")]
    Damaged { path: PathBuf, reason: String },
    /// The check could not be made, so the file may be intact.
    #[error("cannot read `{path}`")]
    Io { path: PathBuf, source: io::Error },
}

impl CheckError {
    pub fn damaged(path: &Path, reason: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            reason: reason.into(),
        }
    }

    /// Classifies a failed read. A bad sector counts as damage.
    #[must_use]
    pub fn from_io(path: &Path, source: io::Error) -> Self {
        if is_bad_sector(&source) {
            return Self::damaged(path, source.to_string());
        }
        Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}

/// Runs `check`, and reports damage only if a repetition finds the same. A store that is in use changes its
/// files during a check, and a single read can also go wrong on its way from the disk.
///
/// # Errors
/// Returns the confirmed damage, or an I/O error of `check`. Findings that keep changing prove nothing, so they
/// are an I/O error too.
pub fn confirm(mut check: impl FnMut() -> Result<(), CheckError>) -> Result<(), CheckError> {
    let mut last_finding = None;
    let mut repetitions = 0;
    loop {
        let (path, reason) = match check() {
            Err(CheckError::Damaged { path, reason }) => (path, reason),
            outcome => return outcome,
        };
        let finding = Some((path.clone(), reason.clone()));
        if finding == last_finding {
            return Err(CheckError::Damaged { path, reason });
        }
        if repetitions == MAX_REPETITIONS {
            let source = io::Error::other(format!("each check had another finding, the last: {reason}"));
            return Err(CheckError::Io { path, source });
        }
        last_finding = finding;
        repetitions += 1;
    }
}

/// Reads the files of one store.
#[derive(Clone, Debug)]
pub enum Reader {
    /// No process uses the store. A crash may have torn the last writes to its files. They are read through
    /// the page cache, because the store is about to read them too.
    Closed,
    /// The store is in use. Its files are read past the page cache.
    Open {
        /// `None` reads at full speed.
        pace: Option<DutyCycle>,
        /// Makes the next read fail with [`io::ErrorKind::Interrupted`].
        is_cancelled: Arc<AtomicBool>,
    },
}

impl Reader {
    #[must_use]
    pub const fn is_store_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }

    /// Passes a file's contents to `consume` in steps. Returns false if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read_steps(&self, path: &Path, mut consume: impl FnMut(&[u8])) -> Result<bool, CheckError> {
        exists(path, self.read_up_to(path, u64::MAX, &mut consume))
    }

    /// Returns a file's contents, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, CheckError> {
        let mut contents = Vec::new();
        let is_found = self.read_steps(path, |step| contents.extend_from_slice(step))?;
        Ok(is_found.then_some(contents))
    }

    /// Like [`Self::read`], but stops at the first hole, for a file that was created at its final length.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read_until_hole(&self, path: &Path) -> Result<Option<Vec<u8>>, CheckError> {
        let mut contents = Vec::new();
        let mut consume = |step: &[u8]| contents.extend_from_slice(step);
        let outcome = first_hole(path).and_then(|end| self.read_up_to(path, end, &mut consume));
        Ok(exists(path, outcome)?.then_some(contents))
    }

    fn read_up_to(&self, path: &Path, end: u64, consume: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        let Self::Open { pace, is_cancelled } = self else {
            return read_cached(path, end, consume);
        };
        let mut file = UncachedFile::open(path)?;
        let mut offset = 0;
        while offset < end {
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let started = Instant::now();
            let step = file.read_step(offset)?;
            let remaining_bytes = usize::try_from(end - offset).unwrap_or(usize::MAX);
            consume(&step[..step.len().min(remaining_bytes)]);
            if let Some(pace) = pace {
                std::thread::sleep(pace.pause_for(started.elapsed()));
            }
            if step.len() < STEP_BYTES {
                break;
            }
            offset += STEP_BYTES as u64;
        }
        Ok(())
    }
}

fn read_cached(path: &Path, end: u64, consume: &mut dyn FnMut(&[u8])) -> io::Result<()> {
    let mut file = File::open(path)?.take(end);
    let mut buffer = vec![0; CACHED_STEP_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(()),
            bytes => consume(&buffer[..bytes]),
        }
    }
}

fn first_hole(path: &Path) -> io::Result<u64> {
    match lseek(File::open(path)?, 0, Whence::SeekHole) {
        // The file is empty.
        Err(Errno::ENXIO) => Ok(0),
        found => Ok(found?.unsigned_abs()),
    }
}

fn exists(path: &Path, outcome: io::Result<()>) -> Result<bool, CheckError> {
    match outcome {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CheckError::from_io(path, error)),
    }
}

/// Lists the entries of `dir` whose names are a number followed by `suffix`, in ascending order. A directory
/// that does not exist has none.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn numbered_entries(dir: &Path, suffix: &str) -> Result<Vec<(u64, PathBuf)>, CheckError> {
    let mut numbered = Vec::new();
    let listing = std::fs::read_dir(dir).and_then(|entries| {
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let digits = name.to_str().and_then(|name| name.strip_suffix(suffix));
            if let Some(number) = digits.and_then(|digits| digits.parse().ok()) {
                numbered.push((number, entry.path()));
            }
        }
        Ok(())
    });
    exists(dir, listing)?;
    numbered.sort();
    Ok(numbered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finding_that_repeats_is_damage() {
        let outcome = |findings: &[Option<&str>]| {
            let mut findings = findings.iter();
            confirm(|| match findings.next().unwrap() {
                Some(reason) => Err(CheckError::damaged(Path::new("file"), *reason)),
                None => Ok(()),
            })
        };
        outcome(&[None]).unwrap();
        outcome(&[Some("a"), None]).unwrap();
        let changing = outcome(&[Some("a"), Some("b"), Some("c"), Some("d")]);
        assert!(matches!(changing, Err(CheckError::Io { .. })));
        for findings in [&[Some("a"), Some("a")][..], &[Some("a"), Some("b"), Some("b")]] {
            assert!(matches!(outcome(findings), Err(CheckError::Damaged { .. })));
        }
    }
}
