//! When a scrub runs, and how much of its storage's time it uses.

use std::time::{Duration, UNIX_EPOCH};

use tokio::time::{Instant, sleep};

const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns how often to look for due scrubs and retry failed ones, in order to scrub every `interval`.
#[must_use]
pub fn poll_interval(interval: Duration) -> Duration {
    interval.min(MAX_POLL_INTERVAL)
}

/// Whether `interval` has passed since `last_ms`. A time far in the future counts too, because it comes from a
/// wrong clock.
#[must_use]
pub fn is_due(interval: Duration, last_ms: i64) -> bool {
    let last = Duration::from_millis(u64::try_from(last_ms).unwrap_or(0));
    UNIX_EPOCH.elapsed().unwrap_or_default().abs_diff(last) >= interval
}

/// The share of its storage's time that a scrub uses.
#[derive(Clone, Copy, Debug)]
pub struct DutyCycle {
    /// The scrub pauses for this multiple of the time that it has read.
    pause_factor: u32,
}

impl DutyCycle {
    /// A fifth.
    pub const BACKUP_TARGET: Self = Self { pause_factor: 4 };
    /// A twentieth, because guests may use the same disk. Even if each read stalls them, they lose 5 %.
    pub const LOCAL_DISK: Self = Self { pause_factor: 19 };

    /// Pauses after a read that began at `started`.
    pub async fn pause_after(self, started: Instant) {
        sleep(self.pause_for(started.elapsed())).await;
    }

    /// Returns the pause after a read that took `read_time`.
    #[must_use]
    pub fn pause_for(self, read_time: Duration) -> Duration {
        read_time * self.pause_factor
    }
}
