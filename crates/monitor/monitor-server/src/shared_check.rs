//! A check whose result concurrent requests share.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;

/// The last result and when its check ended. The lock is held during a check.
#[derive(Debug)]
pub(crate) struct SharedCheck<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Default for SharedCheck<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + Sync> SharedCheck<T> {
    /// The result of a check that ends after this call began.
    pub(crate) async fn run(&self, check: impl Future<Output = T> + Send) -> Arc<T> {
        let asked = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(ended, _)| *ended >= asked) {
            return result.clone();
        }
        let result = Arc::new(check.await);
        *last = Some((Instant::now(), result.clone()));
        result
    }
}
