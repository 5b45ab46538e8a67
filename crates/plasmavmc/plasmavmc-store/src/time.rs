//! Timestamps in records.

use std::time::Duration;

use hearth_service::clock;

/// Milliseconds since 1970 by this server's clock.
pub fn now_ms() -> i64 {
    i64::try_from(clock::now_ms()).unwrap_or(i64::MAX)
}

/// Milliseconds since 1970 as RFC 3339; empty when a damaged record holds a time that is none.
pub fn rfc3339(unix_ms: i64) -> String {
    u64::try_from(unix_ms)
        .ok()
        .and_then(|ms| clock::rfc3339(Duration::from_millis(ms)))
        .unwrap_or_default()
}
