//! A bandwidth limit that concurrent transfers share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// 0 means unlimited.
    bytes_per_s: AtomicU64,
    /// Held while sleeping, so that the delays of concurrent transfers add up.
    queue: Mutex<()>,
}

impl Throttle {
    pub(crate) fn set(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Sleeps for as long as transferring `bytes` takes at the limit.
    pub(crate) async fn admit(&self, bytes: usize) {
        let _guard = self.queue.lock().await;
        let bytes_per_s = self.bytes_per_s.load(Ordering::Relaxed);
        // Without a limit the divisor is 0, and there is no delay.
        if let Some(micros) = (bytes as u64 * 1_000_000).checked_div(bytes_per_s) {
            tokio::time::sleep(Duration::from_micros(micros)).await;
        }
    }
}
