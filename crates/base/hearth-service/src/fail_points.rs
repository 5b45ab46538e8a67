//! Named points at which a test can simulate a crash.
//!
//! Code calls `fail_points.reach("create.written").await` between two steps that a crash could separate. The
//! call does nothing unless a test has armed the point, in one of two ways:
//!
//! - For a separate process, the test creates a file with the point's name in `DATA/fail-points`. On reaching
//!   the point, the process removes the file and aborts. Release builds ignore these files; see
//!   [`FailPoints::below`].
//! - Within its own process, the test calls [`FailPoints::arm`]. The task that reaches the point then hangs
//!   until the test drops the runtime.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::oneshot;

/// The fail points of one process. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct FailPoints(Option<Arc<Kind>>);

#[derive(Debug)]
enum Kind {
    /// Points are armed by files in this directory.
    Folder(PathBuf),
    /// The armed points, each with the sender that notifies the test.
    Here(Mutex<Vec<(String, oneshot::Sender<()>)>>),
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
    pub fn below(data_dir: &Path) -> Self {
        let folder = data_dir.join("fail-points");
        if cfg!(debug_assertions) && folder.is_dir() {
            tracing::warn!(folder = %folder.display(), "a test may end this process at its fail points");
            return Self(Some(Arc::new(Kind::Folder(folder))));
        }
        Self::none()
    }

    /// Returns fail points that a test arms with [`Self::arm`].
    #[must_use]
    pub fn here() -> Self {
        Self(Some(Arc::new(Kind::Here(Mutex::default()))))
    }

    /// Arms a point for the next task that reaches it. The receiver is notified when that happens.
    #[must_use]
    pub fn arm(&self, point: &str) -> oneshot::Receiver<()> {
        let (reached, hears) = oneshot::channel();
        if let Some(Kind::Here(armed)) = self.0.as_deref() {
            let mut armed = armed.lock().unwrap_or_else(PoisonError::into_inner);
            armed.push((point.to_owned(), reached));
        }
        hears
    }

    /// Returns at once unless `point` is armed. An armed point aborts the process or never returns.
    pub async fn reach(&self, point: &'static str) {
        match self.0.as_deref() {
            None => {}
            Some(Kind::Folder(folder)) => end_if_armed(folder, point),
            Some(Kind::Here(armed)) => {
                let reached = {
                    let mut armed = armed.lock().unwrap_or_else(PoisonError::into_inner);
                    let at = armed.iter().position(|(name, _)| name == point);
                    at.map(|at| armed.swap_remove(at).1)
                };
                if let Some(reached) = reached {
                    // The test may have stopped listening.
                    let _ = reached.send(());
                    std::future::pending::<()>().await;
                }
            }
        }
    }
}

/// Aborts the process if the point's file exists. The file is removed first, so that the restarted process
/// does not abort again.
fn end_if_armed(folder: &Path, point: &str) {
    if std::fs::remove_file(folder.join(point)).is_ok() {
        tracing::error!(point, "ending this process, as a test wants");
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn an_armed_point_holds_whoever_reaches_it_first() {
        FailPoints::none().reach("a").await;
        let points = FailPoints::here();
        let mut hears = points.arm("a");
        points.reach("b").await;
        assert!(hears.try_recv().is_err());
        let stands = tokio::time::timeout(Duration::from_millis(20), points.reach("a")).await;
        assert!(stands.is_err(), "the armed point did not block");
        hears.try_recv().unwrap();
        points.reach("a").await;
    }

    #[tokio::test]
    async fn without_a_folder_there_are_no_points() {
        let dir = tempfile::tempdir().unwrap();
        assert!(FailPoints::below(dir.path()).0.is_none());
        std::fs::create_dir(dir.path().join("fail-points")).unwrap();
        let points = FailPoints::below(dir.path());
        assert_eq!(points.0.is_some(), cfg!(debug_assertions));
        points.reach("not armed").await;
    }
}
