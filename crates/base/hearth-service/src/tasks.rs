//! Supervised tasks and ordered shutdown.
//!
//! Every spawned task has a name and a [`Kind`], which determines what happens when the task exits:
//!
//! ```text
//!              ends or fails while running        shutdown begins
//! Critical     the process stops with the error   waits for it, up to the grace period
//! Background   an error is logged                 waits for it, up to the grace period
//! ```
//!
//! Tasks that the others need while they shut down run in the group's [`Tasks::dependency_group`],
//! which is stopped only after all the others have exited.

use std::error::Error;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The error type of a task.
pub type TaskError = Box<dyn Error + Send + Sync>;

/// The future that runs a role, which is one of the services that a node can host.
///
/// It is boxed to save compile time. An `async fn` would be compiled again, with all the tasks that it
/// spawns, in every program and test that calls it. A boxed future is compiled once, in the role's crate.
pub type RoleFuture<E> = std::pin::Pin<Box<dyn Future<Output = Result<(), E>> + Send>>;

/// Determines what happens when a task exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The process cannot work without the task. Its failure or early exit stops the process.
    Critical,
    /// The process keeps running without the task. A failure is logged.
    Background,
}

/// The failure that stopped the process.
#[derive(Debug, thiserror::Error)]
pub enum TaskFailure {
    /// A critical task returned an error.
    #[error("`{task}` failed")]
    Failed { task: &'static str, source: TaskError },
    /// A critical task returned before shutdown began.
    #[error("`{0}` ended unexpectedly")]
    Ended(&'static str),
    /// A critical task panicked. The panic message is in the log.
    #[error("`{0}` panicked")]
    Panicked(&'static str),
    /// The process could not listen for signals.
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
}

#[derive(Debug, Default)]
struct Inner {
    stop: CancellationToken,
    tracker: TaskTracker,
    /// The first failure of a critical task. A group shares this slot with its dependency group.
    failure: Arc<Mutex<Option<TaskFailure>>>,
    /// The dependency group, which is created on first use.
    dependencies: OnceLock<Tasks>,
    /// Set only in a dependency group: the stop token of the group that depends on it.
    parent_stop: Option<CancellationToken>,
}

/// A group of supervised tasks with one stop signal. Clones share the group.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Arc<Inner>);

impl Tasks {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the group for the tasks that this group's tasks depend on. It is stopped after all of this
    /// group's tasks have exited, within the same grace period. If a critical task in it fails, both groups
    /// stop.
    #[must_use]
    pub fn dependency_group(&self) -> Self {
        let dependencies = self.0.dependencies.get_or_init(|| {
            Self(Arc::new(Inner {
                failure: self.0.failure.clone(),
                parent_stop: Some(self.0.stop.clone()),
                ..Inner::default()
            }))
        });
        dependencies.clone()
    }

    /// Spawns `future` as a supervised task. It should return soon after [`Tasks::stopping`] resolves.
    pub fn spawn<F>(&self, name: &'static str, kind: Kind, future: F)
    where
        F: Future<Output = Result<(), TaskError>> + Send + 'static,
    {
        self.spawn_boxed(name, kind, Box::pin(future));
    }

    /// Not generic, so that tokio's task machinery is compiled once.
    fn spawn_boxed(&self, name: &'static str, kind: Kind, future: RoleFuture<TaskError>) {
        let tasks = self.clone();
        self.0.tracker.spawn(async move {
            let outcome = AssertUnwindSafe(future).catch_unwind().await;
            tasks.on_task_exit(name, kind, outcome);
        });
    }

    /// Handles a task's exit. If the task was critical, records the first failure and stops the group.
    fn on_task_exit(
        &self,
        name: &'static str,
        kind: Kind,
        outcome: std::thread::Result<Result<(), TaskError>>,
    ) {
        let failure = match outcome {
            Err(_panic) => TaskFailure::Panicked(name),
            Ok(Err(source)) => TaskFailure::Failed { task: name, source },
            Ok(Ok(())) => {
                let must_keep_running = kind == Kind::Critical && !self.is_stopping();
                if !must_keep_running {
                    return;
                }
                TaskFailure::Ended(name)
            }
        };
        if kind == Kind::Background {
            tracing::warn!(task = name, error = %chain(&failure), "a background task ended");
            return;
        }

        let mut slot = self.lock_failure();
        if slot.is_none() {
            *slot = Some(failure);
        }
        drop(slot);
        self.0.stop.cancel();
        if let Some(parent_stop) = &self.0.parent_stop {
            parent_stop.cancel();
        }
    }

    fn lock_failure(&self) -> MutexGuard<'_, Option<TaskFailure>> {
        self.0.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resolves when the group is asked to stop.
    pub async fn stopping(&self) {
        self.0.stop.cancelled().await;
    }

    /// Returns whether the group has been asked to stop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.stop.is_cancelled()
    }

    /// Asks every task to stop.
    pub fn stop(&self, reason: &str) {
        if !self.is_stopping() {
            tracing::info!(why = reason, "stopping");
        }
        self.0.stop.cancel();
    }

    /// Waits up to `grace` for all tasks to exit, then stops the dependency group and waits for it within the
    /// same limit. Returns whether all tasks exited in time.
    pub async fn finished(&self, grace: Duration) -> bool {
        let wait_for_all = async {
            self.join_all().await;
            if let Some(dependencies) = self.0.dependencies.get() {
                dependencies.0.stop.cancel();
                dependencies.join_all().await;
            }
        };
        tokio::time::timeout(grace, wait_for_all).await.is_ok()
    }

    async fn join_all(&self) {
        self.0.tracker.close();
        self.0.tracker.wait().await;
    }

    /// Waits for SIGTERM, SIGINT or the failure of a critical task, then stops the group and waits up to
    /// `grace` for its tasks. A second signal ends the wait early.
    ///
    /// # Errors
    /// Returns the failure of the critical task that stopped the process.
    #[cfg(unix)]
    #[crate::boxed]
    pub async fn run_until_signal(&self, grace: Duration) -> Result<(), TaskFailure> {
        let mut terminate = signal(SignalKind::terminate()).map_err(TaskFailure::Signals)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(TaskFailure::Signals)?;
        tokio::select! {
            _ = terminate.recv() => self.stop("SIGTERM"),
            _ = interrupt.recv() => self.stop("SIGINT"),
            () = self.stopping() => {}
        }

        // Wait for the tasks to exit, unless a second signal arrives first.
        tokio::select! {
            all_exited = self.finished(grace) => if !all_exited {
                tracing::warn!(grace_s = grace.as_secs(), "tasks were still running at the end of the grace period");
            },
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        match self.lock_failure().take() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }
}

/// Formats an error and all its sources as one line.
#[must_use]
pub fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn a_critical_failure_stops_the_group_and_is_reported() {
        let tasks = Tasks::new();
        let waiter = tasks.clone();
        tasks.spawn("waiter", Kind::Background, async move {
            waiter.stopping().await;
            Ok(())
        });
        tasks.spawn("disk", Kind::Critical, async { Err("no space".into()) });
        let failure = tokio::time::timeout(TIMEOUT, tasks.run_until_signal(TIMEOUT))
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(chain(&failure), "`disk` failed: no space");
    }

    #[tokio::test]
    async fn a_critical_task_may_not_end_early_but_a_background_one_may() {
        let tasks = Tasks::new();
        tasks.spawn("short", Kind::Background, async { Ok(()) });
        tasks.spawn("server", Kind::Critical, async { Ok(()) });
        let failure = tokio::time::timeout(TIMEOUT, tasks.run_until_signal(TIMEOUT))
            .await
            .unwrap()
            .unwrap_err();
        assert!(matches!(failure, TaskFailure::Ended("server")));
    }

    #[tokio::test]
    async fn dependency_group_stops_after_all_other_tasks_exit() {
        let tasks = Tasks::new();
        let dependencies = tasks.dependency_group();
        let group = tasks.clone();
        let dependency_handle = dependencies.clone();
        tasks.spawn("work", Kind::Critical, async move {
            group.stopping().await;
            tokio::task::yield_now().await;
            assert!(
                !dependency_handle.is_stopping(),
                "the dependency group stopped too early"
            );
            Ok(())
        });
        let dependency_handle = dependencies.clone();
        dependencies.spawn("base", Kind::Critical, async move {
            dependency_handle.stopping().await;
            Ok(())
        });
        tasks.stop("test");
        assert!(tasks.finished(TIMEOUT).await);
        assert!(dependencies.is_stopping());
        // The assertion in `work` runs in a critical task, so its failure would be returned here.
        tasks.run_until_signal(TIMEOUT).await.unwrap();
    }

    #[tokio::test]
    async fn critical_failure_in_dependency_group_stops_the_parent_group() {
        let tasks = Tasks::new();
        tasks
            .dependency_group()
            .spawn("disk", Kind::Critical, async { Err("no space".into()) });
        let failure = tasks.run_until_signal(TIMEOUT).await.unwrap_err();
        assert_eq!(chain(&failure), "`disk` failed: no space");
    }

    #[tokio::test]
    async fn stop_waits_for_tasks_but_not_longer_than_the_grace() {
        let tasks = Tasks::new();
        tasks.spawn("stuck", Kind::Background, std::future::pending());
        tasks.stop("test");
        assert!(!tasks.finished(Duration::from_millis(50)).await);
    }
}
