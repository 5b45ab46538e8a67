//! The pace of scrubs, which read stored copies back to find damage.

use std::time::Duration;

use plasmavmc_store::background::BackgroundTask;
use tokio::time::{Instant, sleep};

/// A scrub pauses for this multiple of the time that it has read.
const PAUSE_FACTOR: u32 = 4;
/// How often a server looks for due scrubs, and retries failed ones.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3600);

/// Makes `task` run often enough to scrub every `interval`.
pub fn schedule(task: BackgroundTask, interval: Duration) -> BackgroundTask {
    let poll_interval = interval.min(MAX_POLL_INTERVAL);
    task.every(poll_interval).max_backoff(poll_interval)
}

/// Whether `interval` has passed since `last_ms`. A time far in the future counts too, because it comes from a
/// wrong clock.
pub fn is_due(interval: Duration, last_ms: i64) -> bool {
    Duration::from_millis(plasmavmc_store::time::now_ms().abs_diff(last_ms)) >= interval
}

/// Pauses after a read that began at `started`. A scrub thereby uses a fifth of its disk's time, and slows
/// down when the disk is busy.
pub async fn pause_after(started: Instant) {
    sleep(started.elapsed() * PAUSE_FACTOR).await;
}
