//! The free space that merges and copies leave to guests and to the cluster's stores.

use std::path::{Path, PathBuf};
use std::time::Duration;

pub use hearth_disk::RESERVE_BYTES;

use crate::HypervisorError;

/// What one job may take from the reserve. Deleting a snapshot must still free space on a full disk.
const SMALL_JOB_BYTES: u64 = 32 << 20;
const POLL: Duration = Duration::from_millis(50);

/// The free space of the file system on which `path` is, or would be created. `None` if it reports no size.
#[must_use]
pub fn free_bytes(path: &Path) -> Option<u64> {
    hearth_disk::Space::of(path).map(|space| space.free_bytes)
}

fn floor_bytes(free_bytes: u64) -> u64 {
    RESERVE_BYTES.min(free_bytes - SMALL_JOB_BYTES.min(free_bytes / 2))
}

/// The free space that one job must leave.
#[derive(Debug, Clone)]
pub struct Reserve {
    path: PathBuf,
    floor_bytes: u64,
}

impl Reserve {
    /// For a job that is about to write to `path`.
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

    /// Checks that the job may write `needed_bytes` more.
    ///
    /// # Errors
    /// [`HypervisorError::NoSpace`].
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

    /// Returns once the job has to stop.
    pub async fn reached(&self) -> HypervisorError {
        loop {
            if let Err(error) = self.check(0) {
                return error;
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_jobs_take_from_the_reserve() {
        let floors = [10_000, 288, 270, 100, 10, 0].map(|free_mib| floor_bytes(free_mib << 20) >> 20);
        assert_eq!(floors, [256, 256, 238, 68, 5, 0]);
    }
}
