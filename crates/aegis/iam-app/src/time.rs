//! Time arithmetic in milliseconds, the unit of stored timestamps.

use std::time::Duration;

pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;

/// Converts a duration to milliseconds, dropping fractions of a second.
pub(crate) const fn duration_ms(duration: Duration) -> u64 {
    duration.as_secs() * 1000
}
