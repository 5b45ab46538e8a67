//! Per-project locks for placing and freeing VMs.
//!
//! Both write the project's quota, so concurrent transactions would conflict. Within one server they take a fair lock instead.
//! Placing and freeing have separate locks, so that a node's reports do not wait behind many creations.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use hearth_types::ProjectId;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Maximum number of locks held at once across all projects. More concurrent placements would only conflict
/// on the nodes' records.
const MAX_TURNS: usize = 8;
/// Size of the project map at which unused entries are evicted.
const MAX_REMEMBERED: usize = 256;

/// One lock per project, and a limit on how many of them are held at once.
#[derive(Debug)]
pub struct ProjectLocks {
    all: Arc<Semaphore>,
    projects: Mutex<HashMap<ProjectId, Weak<Semaphore>>>,
}

/// A held project lock. It is released on drop.
#[derive(Debug)]
pub struct ProjectLock {
    _project: OwnedSemaphorePermit,
    _all: OwnedSemaphorePermit,
}

impl Default for ProjectLocks {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(MAX_TURNS)),
            projects: Mutex::default(),
        }
    }
}

impl ProjectLocks {
    /// Waits for a project's lock. The project's permit is acquired before the global one, so that a caller
    /// waiting for a busy project does not block other projects.
    pub async fn take(&self, project: ProjectId) -> Result<ProjectLock, AcquireError> {
        let project = self.project(project).acquire_owned().await?;
        Ok(ProjectLock {
            _project: project,
            _all: Arc::clone(&self.all).acquire_owned().await?,
        })
    }

    /// Acquires a project's lock if no other caller holds or awaits it and a global permit is available.
    pub fn try_take(&self, project: ProjectId) -> Option<ProjectLock> {
        Some(ProjectLock {
            _project: self.project(project).try_acquire_owned().ok()?,
            _all: Arc::clone(&self.all).try_acquire_owned().ok()?,
        })
    }

    fn project(&self, project: ProjectId) -> Arc<Semaphore> {
        let mut projects = self.projects.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = projects.get(&project).and_then(Weak::upgrade) {
            return known;
        }
        if projects.len() >= MAX_REMEMBERED {
            projects.retain(|_, project_locks| project_locks.strong_count() > 0);
        }
        let fresh = Arc::new(Semaphore::new(1));
        projects.insert(project, Arc::downgrade(&fresh));
        fresh
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn one_turn_for_a_project_and_some_for_all() {
        let project_locks = ProjectLocks::default();
        let project = |n| ProjectId::from_uuid(uuid::Uuid::from_u128(n));
        let soon = |n| tokio::time::timeout(Duration::from_millis(50), project_locks.take(project(n)));
        let first = project_locks.take(project(0)).await.unwrap();
        assert!(soon(0).await.is_err(), "one project was locked twice");
        let mut others = Vec::new();
        for n in 1..MAX_TURNS as u128 {
            others.push(project_locks.take(project(n)).await.unwrap());
        }
        assert!(soon(99).await.is_err(), "the global limit was exceeded");
        drop(first);
        assert!(soon(0).await.is_ok());
        for n in 0..3 * MAX_REMEMBERED as u128 {
            drop(others.pop());
            drop(project_locks.take(project(1000 + n)).await.unwrap());
        }
        assert!(project_locks.projects.lock().unwrap().len() <= MAX_REMEMBERED);
    }
}
