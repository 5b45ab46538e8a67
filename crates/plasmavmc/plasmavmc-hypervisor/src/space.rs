//! Keeps jobs that merge or copy disk images from using the *reserve*: the disk space that is kept free for
//! guests and the cluster's stores.

use std::path::{Path, PathBuf};
use std::time::Duration;

pub use hearth_disk::RESERVE_BYTES;

use crate::HypervisorError;

/// How much one job may write even if that cuts into the reserve, so that deleting a snapshot can still free
/// space on a full disk.
const SMALL_JOB_BYTES: u64 = 32 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the free space on the file system where `path` is or would be created, or `None` if it reports no
/// size.
#[must_use]
pub fn free_bytes(path: &Path) -> Option<u64> {
    hearth_disk::Space::of(path).map(|space| space.free_bytes)
}

/// Returns the free space that a job must leave. This is normally the reserve, but a job may always use
/// `SMALL_JOB_BYTES` or half of the free space, whichever is less.
fn floor_bytes(free_bytes: u64) -> u64 {
    let always_usable_bytes = SMALL_JOB_BYTES.min(free_bytes / 2);
    RESERVE_BYTES.min(free_bytes - always_usable_bytes)
}

/// The amount of free space that one job must leave on its file system.
#[derive(Debug, Clone)]
pub struct Reserve {
    path: PathBuf,
    floor_bytes: u64,
}

impl Reserve {
    /// Computes the reserve for a job that is about to write to `path`.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            floor_bytes: free_bytes(path).map_or(0, floor_bytes),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns [`HypervisorError::NoSpace`] unless the job may write another `needed_bytes`.
    pub fn check(&self, needed_bytes: u64) -> Result<(), HypervisorError> {
        match free_bytes(&self.path) {
            Some(free_bytes) if free_bytes < self.floor_bytes.saturating_add(needed_bytes) => {
                Err(HypervisorError::NoSpace {
                    path: self.path.clone(),
                    free_bytes,
                    needed_bytes,
                })
            }
            _ => Ok(()),
        }
    }

    /// Waits until less space is free than the job must leave, and returns the error with which the job must
    /// stop.
    pub async fn wait_until_exhausted(&self) -> HypervisorError {
        loop {
            if let Err(error) = self.check(0) {
                return error;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_jobs_take_from_the_reserve() {
        // The reserve is 256 MiB. With less than 288 MiB free, a job may use 32 MiB or half of what is free.
        let floors = [10_000, 288, 270, 100, 10, 0].map(|free_mib| floor_bytes(free_mib << 20) >> 20);
        assert_eq!(floors, [256, 256, 238, 68, 5, 0]);
    }
}
