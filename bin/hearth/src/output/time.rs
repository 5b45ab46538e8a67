//! Formats points in time for people: as ages in tables, and with the date in detail views.

use std::time::Duration;

use hearth_service::clock::{now_s, rfc3339};
use hearth_text::format::compact_duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Formats a Unix time as `5m ago` or `in 3h`.
pub(crate) fn age_of_unix(time_s: u64) -> String {
    relative(time_s, now_s())
}

/// Formats an RFC 3339 time as `5m ago` or `in 3h`. Other text is returned as it is.
pub(crate) fn age(time: &str) -> String {
    parse(time).map_or_else(|| time.to_owned(), age_of_unix)
}

/// Formats the time since an RFC 3339 time as one word, such as `5m`.
pub(crate) fn since(time: &str) -> String {
    parse(time).map_or_else(
        || "-".to_owned(),
        |time_s| compact_duration(now_s().saturating_sub(time_s)),
    )
}

/// Formats an RFC 3339 time as `2030-01-31T08:00:00Z (5m ago)`. Other text is returned as it is.
pub(crate) fn date_and_age(time: &str) -> String {
    let Some(time_s) = parse(time) else {
        return time.to_owned();
    };
    let date = rfc3339(Duration::from_secs(time_s)).unwrap_or_default();
    format!("{date} ({})", age_of_unix(time_s))
}

/// Formats the time between two RFC 3339 times, such as `12s`.
pub(crate) fn elapsed(start: &str, end: &str) -> Option<String> {
    Some(compact_duration(parse(end)?.saturating_sub(parse(start)?)))
}

fn parse(time: &str) -> Option<u64> {
    let time = OffsetDateTime::parse(time, &Rfc3339).ok()?;
    u64::try_from(time.unix_timestamp()).ok()
}

fn relative(time_s: u64, now_s: u64) -> String {
    let distance = compact_duration(time_s.abs_diff(now_s));
    if time_s > now_s {
        format!("in {distance}")
    } else {
        format!("{distance} ago")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_relative_to_now() {
        assert_eq!(relative(1000, 1000), "0s ago");
        assert_eq!(relative(700, 1000), "5m ago");
        assert_eq!(relative(1000 + 3 * 3600, 1000), "in 3h");
        assert!(age("2020-01-01T19:07:44.157Z").ends_with("d ago"));
        assert!(date_and_age("2020-01-01T19:07:44.157Z").starts_with("2020-01-01T19:07:44Z ("));
        assert_eq!(age("never"), "never");
        assert_eq!(date_and_age(""), "");
        assert_eq!(
            elapsed("2020-01-01T19:07:44.157Z", "2020-01-01T19:07:56Z").as_deref(),
            Some("12s")
        );
    }
}
