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
            Err(_) if !should_stop(start + Duration::from_secs(timeout_s)) => sleep_before_retry(start),
            outcome => return outcome,
        }
    }
}

/// Repeats `attempt` until it returns a value. Returns `None` on timeout or Ctrl-C. Unlike in [`poll`], an
/// error ends the wait at once.
pub(super) fn poll_until_some<T>(
    timeout_s: u64,
    mut attempt: impl FnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    let start = Instant::now();
    loop {
        let value = attempt()?;
        if value.is_some() || should_stop(start + Duration::from_secs(timeout_s)) {
            return Ok(value);
        }
        sleep_before_retry(start);
    }
}

/// Sleeps for half of the time since `start`, within limits.
fn sleep_before_retry(start: Instant) {
    std::thread::sleep((start.elapsed() / 2).clamp(MIN_POLL_INTERVAL, Duration::from_secs(1)));
}

pub(super) fn should_stop(deadline: Instant) -> bool {
    Instant::now() >= deadline || interrupt::is_requested()
}
