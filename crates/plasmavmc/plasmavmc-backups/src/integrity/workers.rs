//! Runs one task for each target or namespace, so that a slow or hung target does not delay the others.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_service::error::ApiError;
use hearth_service::tasks::chain;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A worker that has failed counts as running for this long, which delays the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Dropping this cancels all workers.
#[derive(Default)]
pub(super) struct Workers {
    running: Arc<Mutex<BTreeSet<String>>>,
    tasks: JoinSet<()>,
    ended: watch::Sender<()>,
}

fn lock(running: &Mutex<BTreeSet<String>>) -> MutexGuard<'_, BTreeSet<String>> {
    running.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Workers {
    /// Returns a signal that changes after a worker has ended.
    pub(super) fn ended(&self) -> watch::Receiver<()> {
        self.ended.subscribe()
    }

    /// Runs `work`, unless a worker of the same name is still running.
    pub(super) fn start(
        &mut self,
        name: String,
        work: impl Future<Output = Result<(), ApiError>> + Send + 'static,
    ) {
        while self.tasks.try_join_next().is_some() {}
        if !lock(&self.running).insert(name.clone()) {
            return;
        }
        let running = self.running.clone();
        let ended = self.ended.clone();
        self.tasks.spawn(async move {
            if let Err(error) = work.await {
                tracing::warn!(worker = name, error = %chain(&error), "a check of backups failed; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            lock(&running).remove(&name);
            ended.send_replace(());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_worker_blocks_only_its_own_name() {
        let mut workers = Workers::default();
        let mut ended = workers.ended();
        workers.start("hung".to_owned(), std::future::pending());
        workers.start("hung".to_owned(), async { Ok(()) });
        for _ in 0..2 {
            workers.start("other".to_owned(), async { Ok(()) });
            ended.changed().await.unwrap();
            assert_eq!(Vec::from_iter(lock(&workers.running).clone()), ["hung"]);
        }
    }
}
