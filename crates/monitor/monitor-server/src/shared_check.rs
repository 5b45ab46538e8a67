//! Lets concurrent requests share the result of one check.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;

/// Holds the last result and the time at which its check finished. The lock is held during a check, so
/// concurrent callers wait and then reuse the result.
#[derive(Debug)]
pub(crate) struct SharedCheck<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Default for SharedCheck<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + Sync> SharedCheck<T> {
    /// Returns the result of a check that finished after this call began. Runs `check` only if there is no
    /// such result.
    pub(crate) async fn run(&self, check: impl Future<Output = T> + Send) -> Arc<T> {
        let requested_at = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((finished_at, result)) = last.as_ref()
            && *finished_at >= requested_at
        {
            return result.clone();
        }
        let result = Arc::new(check.await);
        *last = Some((Instant::now(), result.clone()));
        result
    }
}
