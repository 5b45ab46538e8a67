//! A bandwidth limit that concurrent transfers share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// 0: unlimited.
    bytes_per_s: AtomicU64,
    queue: Mutex<()>,
}

impl Throttle {
    pub(crate) fn set(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Waits for the time that a chunk takes at the limit. Locks and manifests never wait.
    pub(crate) async fn admit(&self, object: &str, bytes: usize) {
        if !object.starts_with("chunks/") {
            return;
        }
        let _turn = self.queue.lock().await;
        if let Some(micros) = (bytes as u64 * 1_000_000).checked_div(self.bytes_per_s.load(Ordering::Relaxed))
        {
            tokio::time::sleep(Duration::from_micros(micros)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_chunks_share_the_limit() {
        let throttle = Throttle::default();
        for (limit, object, seconds) in [
            (0, "chunks/a", 0),
            (1 << 20, "chunks/a", 12),
            (1 << 20, "locks/a", 0),
        ] {
            throttle.set(limit);
            let start = tokio::time::Instant::now();
            futures::future::join_all((0..3).map(|_| throttle.admit(object, 4 << 20))).await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
