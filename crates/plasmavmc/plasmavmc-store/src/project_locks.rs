//! Per-project locks for placing and freeing VMs.
//!
//! Both write the project's quota, so concurrent transactions would conflict. Within one server they take a fair lock instead.
//! Placing and freeing have separate locks, so that a node's reports do not wait behind many creations.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use hearth_types::ProjectId;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Turns at once in one server; more would only lose against each other for nodes.
const MAX_TURNS: usize = 8;
/// Projects remembered before those that nobody waits for are forgotten.
const MAX_REMEMBERED: usize = 256;

/// The turns of one server.
#[derive(Debug)]
pub struct ProjectLocks {
    all: Arc<Semaphore>,
    projects: Mutex<HashMap<ProjectId, Weak<Semaphore>>>,
}

/// A turn; dropping it ends it.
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
    /// Waits for a turn. The project's first: who waits for it keeps nobody else waiting.
    pub async fn take(&self, project: ProjectId) -> Result<ProjectLock, AcquireError> {
        let project = self.project(project).acquire_owned().await?;
        Ok(ProjectLock {
            _project: project,
            _all: Arc::clone(&self.all).acquire_owned().await?,
        })
    }

    /// A turn, if nobody has or waits for the project's and the server has one to spare.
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
        assert!(soon(0).await.is_err(), "a second turn of one project");
        let mut others = Vec::new();
        for n in 1..MAX_TURNS as u128 {
            others.push(project_locks.take(project(n)).await.unwrap());
        }
        assert!(soon(99).await.is_err(), "more turns than there are");
        drop(first);
        assert!(soon(0).await.is_ok());
        for n in 0..3 * MAX_REMEMBERED as u128 {
            drop(others.pop());
            drop(project_locks.take(project(1000 + n)).await.unwrap());
        }
        assert!(project_locks.projects.lock().unwrap().len() <= MAX_REMEMBERED);
    }
}
