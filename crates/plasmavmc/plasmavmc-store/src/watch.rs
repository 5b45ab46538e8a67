//! Lets a background task sleep until keys change.

use std::time::Duration;

use chainfire_client::{Client, ListWatch, WatchUpdate, Watcher};
use hearth_service::clock::next_tick;

/// A watch can stall without an error.
const SAFETY_NET: Duration = Duration::from_secs(30);

/// The changes under one prefix.
///
/// None is lost between the task's read and its wait: a new watch begins with a listing, which counts as a change, and an
/// established one holds what has happened since the last wait.
pub struct Changes(ListWatch);

impl Changes {
    pub fn new(client: &Client, prefix: &str) -> Self {
        Self(client.list_watch(prefix))
    }

    /// Returns when keys may have changed, and on every full and half minute. An error returns at once, so the caller limits
    /// its own rate. Cancel-safe.
    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.0.next() => {}
            () = next_tick(SAFETY_NET) => {}
        }
    }

    /// Drops the watch until the next wait, so that events do not pile up while the task is busy.
    pub fn suspend(&mut self) {
        self.0.reset();
    }
}

/// Waits for a change. False: the watcher has ended.
pub async fn changed(watcher: &mut Watcher) -> bool {
    loop {
        match watcher.next().await {
            Ok(WatchUpdate::Progress { .. }) => {}
            Ok(WatchUpdate::Events { .. }) => return true,
            Ok(WatchUpdate::Compacted { .. }) | Err(_) => return false,
        }
    }
}
