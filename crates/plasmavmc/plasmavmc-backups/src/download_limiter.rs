//! Limits how many downloads from backups a project can run at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent downloads per project on one server. Each download holds a few chunks in
/// memory.
const MAX_DOWNLOADS: usize = 8;

/// Limits the concurrent downloads of each project to [`MAX_DOWNLOADS`].
#[derive(Debug, Default)]
pub(crate) struct DownloadLimiter(Mutex<BTreeMap<ProjectId, Arc<Semaphore>>>);

impl DownloadLimiter {
    pub(crate) fn try_acquire(&self, project: ProjectId) -> Result<OwnedSemaphorePermit, ApiError> {
        let mut semaphores = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the semaphores of projects that have no download in progress.
        semaphores.retain(|_, semaphore| semaphore.available_permits() < MAX_DOWNLOADS);
        let semaphore = semaphores
            .entry(project)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_DOWNLOADS)));
        semaphore.clone().try_acquire_owned().map_err(|_| {
            ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the project already has {MAX_DOWNLOADS} downloads from backups"),
            )
            .hint("wait for one to finish")
        })
    }
}
