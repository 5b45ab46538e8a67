//! Timestamps in records.

use std::time::Duration;

use hearth_service::clock;
use uuid::Uuid;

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

/// Returns the Unix time in milliseconds embedded in a UUID, or 0 if it has none.
pub fn created_at_ms(id: &Uuid) -> i64 {
    let (seconds, nanos) = id.get_timestamp().map_or((0, 0), |time| time.to_unix());
    i64::try_from(seconds * 1000 + u64::from(nanos / 1_000_000)).unwrap_or(0)
}
