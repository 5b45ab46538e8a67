//! Probes each named pool with a write. A file system that has gone read-only, or whose disk has failed, still
//! shows its files and its free space.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use hearth_disk::durable;
use hearth_service::clock::next_tick;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Volumes;

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// A write that takes longer counts as failed until it ends.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the last write to each failed pool has failed.
#[derive(Debug, Default)]
pub(super) struct PoolFailures(Mutex<BTreeMap<String, String>>);

impl PoolFailures {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Volumes {
    /// Returns why the pool's last probe has failed, if it has.
    pub(crate) fn pool_failure(&self, pool: &str) -> Option<String> {
        self.pool_failures.lock().get(pool).cloned()
    }

    /// Probes the pools periodically. Returns only if there is none.
    pub(crate) async fn monitor_pools(&self) {
        let monitor = async |pool: &String| {
            loop {
                self.probe_pool(pool).await;
                next_tick(PROBE_INTERVAL).await;
            }
        };
        join_all(self.pools.keys().map(monitor)).await;
    }

    pub(super) async fn probe_pool(&self, pool: &str) {
        let Some(path) = self.pools.get(pool).cloned() else {
            return;
        };
        let node = self.node.clone();
        // Several nodes and pools may share the directory.
        let file_name = format!(".hearth-probe.{node}.{pool}");
        // A hung write is awaited, so that a hung pool blocks only one thread.
        let mut probe = pin!(spawn_blocking(move || write_probe(&path, &node, &file_name)));
        let outcome = match timeout(PROBE_TIMEOUT, &mut probe).await {
            Ok(outcome) => outcome,
            Err(_) => {
                self.set_pool_failure(pool, Some("a write hangs".to_owned()));
                probe.await
            }
        };
        if let Ok(outcome) = outcome {
            self.set_pool_failure(pool, outcome.err().map(|error| error.to_string()));
        }
    }

    fn set_pool_failure(&self, pool: &str, failure: Option<String>) {
        let mut failures = self.pool_failures.lock();
        let Some(reason) = failure else {
            failures.remove(pool);
            return;
        };
        if failures.insert(pool.to_owned(), reason.clone()).is_none() {
            tracing::error!(pool, reason, "cannot write to a storage pool");
        }
    }
}

/// Writes and removes a file. A pool that is unmounted or full has not failed; other checks report those.
fn write_probe(pool_path: &Path, node: &str, file_name: &str) -> io::Result<()> {
    if !pool_path.join(super::pools::POOL_MARKER).try_exists()? {
        return Ok(());
    }
    // The node's directory may be a file system of its own, or the only one that the agent may write to.
    let node_dir = pool_path.join(node);
    let directory = if node_dir.try_exists()? {
        &node_dir
    } else {
        pool_path
    };
    let file = directory.join(file_name);
    match durable::write(&file, b"probe\n", 0o600) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
        written => written.and_then(|()| durable::remove_file(&file)),
    }
}
