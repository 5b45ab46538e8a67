//! Schedules a server's scrubs, which read stored copies back to find damage.

use std::time::Duration;

use plasmavmc_store::background::BackgroundTask;

/// Makes `task` run often enough to scrub every `interval`.
pub fn schedule(task: BackgroundTask, interval: Duration) -> BackgroundTask {
    let poll_interval = hearth_scrub::poll_interval(interval);
    task.every(poll_interval).max_backoff(poll_interval)
}
