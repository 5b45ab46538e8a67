//! Named points at which a test can simulate a crash.
//!
//! Code calls `fail_points.reach("create.written").await` between two steps that a crash could separate. The
//! call does nothing unless a test has armed the point, in one of two ways:
//!
//! - For a separate process, the test creates a file with the point's name in `DATA/fail-points`. On reaching
//!   the point, the process removes the file and aborts. Release builds ignore these files; see
//!   [`FailPoints::from_data_dir`].
//! - Within its own process, the test calls [`FailPoints::arm`]. The task that reaches the point then hangs
//!   until the test drops the runtime.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::oneshot;

/// The fail points of one process. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct FailPoints(Option<Arc<Trigger>>);

#[derive(Debug)]
enum Trigger {
    /// Points are armed by files in this directory.
    Directory(PathBuf),
    /// The armed points, each with the sender that notifies the test.
    InProcess(Mutex<Vec<(String, oneshot::Sender<()>)>>),
}

impl FailPoints {
    /// Returns fail points that can never be armed.
    #[must_use]
    pub const fn none() -> Self {
        Self(None)
    }

    /// Returns fail points that are armed by files in `DATA/fail-points`. They are disabled unless this is a
    /// debug build and that directory already exists.
    #[must_use]
    pub fn from_data_dir(data_dir: &Path) -> Self {
        let dir = data_dir.join("fail-points");
        if cfg!(debug_assertions) && dir.is_dir() {
            tracing::warn!(folder = %dir.display(), "a test may end this process at its fail points");
            return Self(Some(Arc::new(Trigger::Directory(dir))));
        }
        Self::none()
    }

    /// Returns fail points that a test arms with [`Self::arm`].
    #[must_use]
    pub fn in_process() -> Self {
        Self(Some(Arc::new(Trigger::InProcess(Mutex::default()))))
    }

    /// Arms a point for the next task that reaches it. The receiver is notified when that happens.
    #[must_use]
    pub fn arm(&self, point: &str) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if let Some(Trigger::InProcess(armed)) = self.0.as_deref() {
            let mut armed = armed.lock().unwrap_or_else(PoisonError::into_inner);
            armed.push((point.to_owned(), sender));
        }
        receiver
    }

    /// Returns at once unless `point` is armed. An armed point aborts the process or never returns.
    pub async fn reach(&self, point: &'static str) {
        match self.0.as_deref() {
            None => {}
            Some(Trigger::Directory(dir)) => abort_if_armed(dir, point),
            Some(Trigger::InProcess(armed)) => {
                let sender = {
                    let mut armed = armed.lock().unwrap_or_else(PoisonError::into_inner);
                    let index = armed.iter().position(|(name, _)| name == point);
                    index.map(|index| armed.swap_remove(index).1)
                };
                if let Some(sender) = sender {
                    // The test may have stopped listening.
                    let _ = sender.send(());
                    std::future::pending::<()>().await;
                }
            }
        }
    }
}

/// Aborts the process if the point's file exists. The file is removed first, so that the restarted process
/// does not abort again.
fn abort_if_armed(dir: &Path, point: &str) {
    if std::fs::remove_file(dir.join(point)).is_ok() {
        tracing::error!(point, "ending this process, as a test wants");
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn an_armed_point_blocks_only_the_first_caller() {
        FailPoints::none().reach("a").await;
        let points = FailPoints::in_process();
        let mut reached = points.arm("a");
        points.reach("b").await;
        assert!(reached.try_recv().is_err());
        let result = tokio::time::timeout(Duration::from_millis(20), points.reach("a")).await;
        assert!(result.is_err(), "the armed point did not block");
        reached.try_recv().unwrap();
        points.reach("a").await;
    }

    #[tokio::test]
    async fn fail_points_are_disabled_without_their_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(FailPoints::from_data_dir(dir.path()).0.is_none());
        std::fs::create_dir(dir.path().join("fail-points")).unwrap();
        let points = FailPoints::from_data_dir(dir.path());
        assert_eq!(points.0.is_some(), cfg!(debug_assertions));
        points.reach("not armed").await;
    }
}
