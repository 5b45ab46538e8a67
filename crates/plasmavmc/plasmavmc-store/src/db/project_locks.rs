//! Per-project locks for placing and freeing VMs.
//!
//! Placing and freeing a VM both write the project's quota, so concurrent transactions would conflict. Within
//! one server they queue for a fair lock instead. The server has one [`ProjectLocks`] for placing and another
//! for freeing, so that a node's reports of deleted VMs do not wait behind many creations.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use hearth_types::ProjectId;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Maximum number of locks held at once across all projects. More concurrent placements would only conflict
/// on the nodes' records.
const MAX_CONCURRENT_LOCKS: usize = 8;
/// Size of the project map at which unused entries are evicted.
const MAX_CACHED_PROJECTS: usize = 256;

/// One lock per project, and a limit on how many of them are held at once.
#[derive(Debug)]
pub struct ProjectLocks {
    global: Arc<Semaphore>,
    projects: Mutex<HashMap<ProjectId, Weak<Semaphore>>>,
}

/// A held project lock. It is released on drop.
#[derive(Debug)]
pub struct ProjectLock {
    _project: OwnedSemaphorePermit,
    _global: OwnedSemaphorePermit,
}

impl Default for ProjectLocks {
    fn default() -> Self {
        Self {
            global: Arc::new(Semaphore::new(MAX_CONCURRENT_LOCKS)),
            projects: Mutex::default(),
        }
    }
}

impl ProjectLocks {
    /// Waits for a project's lock. The project's permit is acquired before the global one, so that a caller
    /// waiting for a busy project does not block other projects.
    pub async fn acquire(&self, project: ProjectId) -> Result<ProjectLock, AcquireError> {
        let project_permit = self.project_semaphore(project).acquire_owned().await?;
        Ok(ProjectLock {
            _project: project_permit,
            _global: Arc::clone(&self.global).acquire_owned().await?,
        })
    }

    /// Acquires a project's lock if no other caller holds or awaits it and a global permit is available.
    pub fn try_acquire(&self, project: ProjectId) -> Option<ProjectLock> {
        Some(ProjectLock {
            _project: self.project_semaphore(project).try_acquire_owned().ok()?,
            _global: Arc::clone(&self.global).try_acquire_owned().ok()?,
        })
    }

    fn project_semaphore(&self, project: ProjectId) -> Arc<Semaphore> {
        let mut projects = self.projects.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(existing) = projects.get(&project).and_then(Weak::upgrade) {
            return existing;
        }
        if projects.len() >= MAX_CACHED_PROJECTS {
            projects.retain(|_, semaphore| semaphore.strong_count() > 0);
        }
        let semaphore = Arc::new(Semaphore::new(1));
        projects.insert(project, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn locks_are_exclusive_per_project_and_limited_globally() {
        let project_locks = ProjectLocks::default();
        let project = |n| ProjectId::from_uuid(uuid::Uuid::from_u128(n));
        let acquire_with_timeout =
            |n| tokio::time::timeout(Duration::from_millis(50), project_locks.acquire(project(n)));
        let first = project_locks.acquire(project(0)).await.unwrap();
        assert!(
            acquire_with_timeout(0).await.is_err(),
            "one project was locked twice"
        );

        // Hold as many locks as the global limit allows.
        let mut others = Vec::new();
        for n in 1..MAX_CONCURRENT_LOCKS as u128 {
            others.push(project_locks.acquire(project(n)).await.unwrap());
        }
        assert!(
            acquire_with_timeout(99).await.is_err(),
            "the global limit was exceeded"
        );
        drop(first);
        assert!(acquire_with_timeout(0).await.is_ok());

        // Release the other locks, and use many more projects than the map may hold.
        for n in 0..3 * MAX_CACHED_PROJECTS as u128 {
            drop(others.pop());
            drop(project_locks.acquire(project(1000 + n)).await.unwrap());
        }
        assert!(project_locks.projects.lock().unwrap().len() <= MAX_CACHED_PROJECTS);
    }
}
