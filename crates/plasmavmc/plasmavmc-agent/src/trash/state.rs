//! The in-memory state of the trash, through which other tasks request a report to the control plane.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

use super::shares::Shares;

/// State shared by the trash's background tasks.
#[derive(Debug, Default)]
pub(crate) struct Trash {
    pub(super) requests: watch::Sender<()>,
    pub(super) shared_is_local: AtomicBool,
    pub(super) shares: watch::Sender<Arc<Shares>>,
}

impl Trash {
    pub(crate) fn request_sync(&self) {
        self.requests.send_replace(());
    }

    pub(super) fn shares(&self) -> Arc<Shares> {
        self.shares.borrow().clone()
    }

    /// Returns whether the shared directory is on the same file system as the agent's data, as in a
    /// single-node installation.
    pub(super) fn shared_is_local(&self) -> bool {
        self.shared_is_local.load(Ordering::Relaxed)
    }
}
