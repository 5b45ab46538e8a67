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
//! Tasks that the others need while they shut down run in the group's [dependency group](Tasks::foundation),
//! which is stopped only after all the others have exited.

use std::error::Error;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::FutureExt;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The error type of a task.
pub type TaskError = Box<dyn Error + Send + Sync>;

/// What a role's `run` returns. An `async fn` would be compiled again in every program and test that calls it, with all
/// the tasks that it spawns; a boxed future is compiled once, in the role's crate.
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
    failure: Arc<Mutex<Option<TaskFailure>>>,
    foundation: OnceLock<Tasks>,
    /// Set only in a dependency group: the stop token of the group that depends on it.
    above: Option<CancellationToken>,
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
    pub fn foundation(&self) -> Self {
        let foundation = self.0.foundation.get_or_init(|| {
            Self(Arc::new(Inner {
                failure: self.0.failure.clone(),
                above: Some(self.0.stop.clone()),
                ..Inner::default()
            }))
        });
        foundation.clone()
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
            tasks.ended(name, kind, outcome);
        });
    }

    /// Handles a task's exit. If the task was critical, records the first failure and stops the group.
    fn ended(&self, name: &'static str, kind: Kind, outcome: std::thread::Result<Result<(), TaskError>>) {
        let failure = match (outcome, kind) {
            (Ok(Ok(())), Kind::Critical) if !self.is_stopping() => TaskFailure::Ended(name),
            (Ok(Ok(())), _) => return,
            (Ok(Err(source)), _) => TaskFailure::Failed { task: name, source },
            (Err(_), _) => TaskFailure::Panicked(name),
        };
        if kind == Kind::Background {
            tracing::warn!(task = name, error = %chain(&failure), "a background task ended");
            return;
        }
        let mut slot = self
            .0
            .failure
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        if slot.is_none() {
            *slot = Some(failure);
        }
        drop(slot);
        self.0.stop.cancel();
        if let Some(above) = &self.0.above {
            above.cancel();
        }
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
    pub fn stop(&self, why: &str) {
        if !self.is_stopping() {
            tracing::info!(why, "stopping");
        }
        self.0.stop.cancel();
    }

    /// Waits up to `grace` for all tasks to exit, then stops the dependency group and waits for it within the
    /// same limit. Returns whether all tasks exited in time.
    pub async fn finished(&self, grace: Duration) -> bool {
        let all = async {
            self.ended_all().await;
            if let Some(foundation) = self.0.foundation.get() {
                foundation.0.stop.cancel();
                foundation.ended_all().await;
            }
        };
        tokio::time::timeout(grace, all).await.is_ok()
    }

    async fn ended_all(&self) {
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
        tokio::select! {
            all = self.finished(grace) => if !all {
                tracing::warn!(grace_s = grace.as_secs(), "tasks were still running at the end of the grace period");
            },
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        self.0
            .failure
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
            .take()
            .map_or(Ok(()), Err)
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

    const SOON: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn a_critical_failure_stops_the_group_and_is_reported() {
        let tasks = Tasks::new();
        let waiter = tasks.clone();
        tasks.spawn("waiter", Kind::Background, async move {
            waiter.stopping().await;
            Ok(())
        });
        tasks.spawn("disk", Kind::Critical, async { Err("no space".into()) });
        let failure = tokio::time::timeout(SOON, tasks.run_until_signal(SOON))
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
        let failure = tokio::time::timeout(SOON, tasks.run_until_signal(SOON))
            .await
            .unwrap()
            .unwrap_err();
        assert!(matches!(failure, TaskFailure::Ended("server")));
    }

    #[tokio::test]
    async fn a_foundation_stops_when_nothing_stands_on_it_any_more() {
        let tasks = Tasks::new();
        let foundation = tasks.foundation();
        let work = tasks.clone();
        let base = foundation.clone();
        tasks.spawn("work", Kind::Critical, async move {
            work.stopping().await;
            tokio::task::yield_now().await;
            assert!(!base.is_stopping(), "the dependency group stopped too early");
            Ok(())
        });
        let base = foundation.clone();
        foundation.spawn("base", Kind::Critical, async move {
            base.stopping().await;
            Ok(())
        });
        tasks.stop("test");
        assert!(tasks.finished(SOON).await);
        assert!(foundation.is_stopping());
        tasks.run_until_signal(SOON).await.unwrap();
    }

    #[tokio::test]
    async fn the_failure_of_a_foundation_is_the_groups() {
        let tasks = Tasks::new();
        tasks
            .foundation()
            .spawn("disk", Kind::Critical, async { Err("no space".into()) });
        let failure = tasks.run_until_signal(SOON).await.unwrap_err();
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
