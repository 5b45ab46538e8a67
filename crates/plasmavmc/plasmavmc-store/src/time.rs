//! Timestamps in records.

use std::time::Duration;

use hearth_service::clock;

/// Returns the Unix time in milliseconds, by this server's clock.
pub fn now_ms() -> i64 {
    i64::try_from(clock::now_ms()).unwrap_or(i64::MAX)
}

/// Formats a Unix time in milliseconds as RFC 3339. Returns an empty string if the value is out of range, as
/// in a corrupt record.
pub fn rfc3339(unix_ms: i64) -> String {
    u64::try_from(unix_ms)
        .ok()
        .and_then(|ms| clock::rfc3339(Duration::from_millis(ms)))
        .unwrap_or_default()
}
