//! Wall-clock time, RFC 3339 formatting, and timers aligned to the wall clock.

use std::time::{Duration, SystemTime};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Returns the time since the Unix epoch, or zero if the clock is set before the epoch.
#[must_use]
pub fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// Seconds since the Unix epoch.
#[must_use]
pub fn now_s() -> u64 {
    since_epoch().as_secs()
}

/// Sleeps until the wall clock's next multiple of `period`, and never longer than `period`.
///
/// This lets all periodic work in a process share one wake-up. The sleep can be arbitrarily short, so do not
/// use it as a backoff.
pub fn next_tick(period: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(until_tick(since_epoch(), period))
}

/// Returns the time from `now` to the next multiple of `period`.
#[must_use]
pub fn until_tick(now: Duration, period: Duration) -> Duration {
    let nanos_since_tick = now.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    period.saturating_sub(Duration::from_nanos(u64::try_from(nanos_since_tick).unwrap_or(0)))
}

/// Formats a time since the Unix epoch in UTC. Returns `None` after the year 9999, which RFC 3339 cannot
/// express.
#[must_use]
pub fn rfc3339(since_epoch: Duration) -> Option<String> {
    let time = OffsetDateTime::UNIX_EPOCH.checked_add(since_epoch.try_into().ok()?)?;
    time.format(&Rfc3339).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tick_is_on_a_multiple_of_its_period_and_at_most_a_period_away() {
        let ms = Duration::from_millis;
        for (now, period, wait) in [
            (8_000, 2_000, 2_000),
            (9_999, 2_000, 1),
            (9_999, 5_000, 1),
            (7, 0, 0),
        ] {
            assert_eq!(until_tick(ms(now), ms(period)), ms(wait), "{now} {period}");
        }
    }

    #[test]
    fn formats_in_utc_up_to_the_year_9999() {
        let format = |ms| rfc3339(Duration::from_millis(ms));
        assert_eq!(format(1_709_210_096_000).unwrap(), "2024-02-29T12:34:56Z");
        assert_eq!(format(1_500).unwrap(), "1970-01-01T00:00:01.5Z");
        assert_eq!(format(u64::MAX), None);
    }
}
