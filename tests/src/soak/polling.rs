//! Waits for a condition with a timeout. Unlike [`crate::wait`], it also gives up on Ctrl-C.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::interrupt;

/// Minimum interval between polls. Polling is a large part of the cost of a run.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout of waits and requests, long enough that only a hang reaches it.
pub(super) const TIMEOUT_S: u64 = 120;

/// Retries `attempt` with a growing interval until it succeeds. On timeout or Ctrl-C, returns the last error
/// unchanged.
pub(super) fn poll<T>(timeout_s: u64, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if !should_stop(start + Duration::from_secs(timeout_s)) => {
                std::thread::sleep((start.elapsed() / 2).clamp(MIN_POLL_INTERVAL, Duration::from_secs(1)));
            }
            outcome => return outcome,
        }
    }
}

pub(super) fn should_stop(deadline: Instant) -> bool {
    Instant::now() >= deadline || interrupt::is_requested()
}
