//! Account expiry and password changes, as Active Directory, OpenLDAP, FreeIPA and RFC 2307 record them.
//!
//! Times are compared as *stamps*: UTC times written as the number `YYYYMMDDhhmmss`.

use std::time::Duration;

use hearth_service::clock::rfc3339;
use ldap3::SearchEntry;

use super::entries::values;

/// The attributes to request from the directory: four that hold an expiry, then four that hold the time of
/// the last password change.
pub(super) const ATTRIBUTES: [&str; 8] = [
    "accountExpires",
    "shadowExpire",
    "pwdEndTime",
    "krbPrincipalExpiration",
    "pwdLastSet",
    "pwdChangedTime",
    "krbLastPwdChange",
    "shadowLastChange",
];
/// Active Directory counts 100 ns intervals since 1601.
const FILETIME_PER_S: u64 = 10_000_000;
const FILETIME_UNIX_EPOCH_S: u64 = 11_644_473_600;
const DAY_S: u64 = 24 * 3600;
/// The password stamp of an account that must set a new password at the next sign-in.
const MUST_CHANGE: u64 = 0;

fn number_attribute(entry: &SearchEntry, attribute: &str) -> Option<u64> {
    values(entry, attribute).first()?.parse().ok()
}

/// Converts a textual UTC time to a stamp: the number `YYYYMMDDhhmmss`.
fn parse_stamp(time: &str) -> Option<u64> {
    let digits: String = time.chars().filter(char::is_ascii_digit).collect();
    // The format pads or truncates to 14 digits: missing seconds become zeros, and fractions are cut off.
    format!("{digits:0<14.14}").parse().ok()
}

fn stamp_from_unix(unix_s: u64) -> u64 {
    rfc3339(Duration::from_secs(unix_s))
        .and_then(|time| parse_stamp(&time))
        .unwrap_or(0)
}

fn stamp_attribute(entry: &SearchEntry, attribute: &str) -> Option<u64> {
    parse_stamp(values(entry, attribute).first()?)
}

/// Returns whether a Windows FILETIME has passed. Zero means "never".
pub(crate) fn is_past_filetime(time: u64, now_s: u64) -> bool {
    let now_filetime = (now_s + FILETIME_UNIX_EPOCH_S) * FILETIME_PER_S;
    time != 0 && time <= now_filetime
}

pub(super) fn is_expired(entry: &SearchEntry, now_s: u64) -> bool {
    let now_stamp = stamp_from_unix(now_s);
    let now_days = now_s / DAY_S;
    // An expiry of zero means "never".
    let has_passed = |end: Option<u64>, now: u64| end.is_some_and(|end| end != 0 && end <= now);
    has_passed(number_attribute(entry, "shadowExpire"), now_days)
        || has_passed(stamp_attribute(entry, "pwdEndTime"), now_stamp)
        || has_passed(stamp_attribute(entry, "krbPrincipalExpiration"), now_stamp)
        || number_attribute(entry, "accountExpires").is_some_and(|end| is_past_filetime(end, now_s))
}

/// Returns the stamp of the last password change, or [`MUST_CHANGE`].
pub(super) fn password_stamp(entry: &SearchEntry) -> Option<u64> {
    // Both numeric attributes are zero when a new password is required. A FILETIME of zero is before 1970.
    let from_filetime = |time: u64| {
        (time / FILETIME_PER_S)
            .checked_sub(FILETIME_UNIX_EPOCH_S)
            .map_or(MUST_CHANGE, stamp_from_unix)
    };
    let from_days = |days: u64| {
        if days == 0 {
            MUST_CHANGE
        } else {
            stamp_from_unix(days.saturating_mul(DAY_S))
        }
    };
    number_attribute(entry, "pwdLastSet")
        .map(from_filetime)
        .or_else(|| stamp_attribute(entry, "pwdChangedTime"))
        .or_else(|| stamp_attribute(entry, "krbLastPwdChange"))
        .or_else(|| number_attribute(entry, "shadowLastChange").map(from_days))
}

/// Compares the stamp that was `observed` in the directory with the `stored` stamp, updates `stored`, and
/// returns whether the password has changed.
///
/// An observed stamp that is older than the stored stamp is not a change. Either a lagging replica has
/// answered, or the stored stamp is only the time of the first observation.
pub(super) fn update_password_stamp(stored: &mut Option<u64>, observed: Option<u64>, now_s: u64) -> bool {
    let Some(previous) = *stored else {
        // The first observation sets the baseline. If the attribute is unreadable, the current time is used.
        *stored = Some(observed.unwrap_or_else(|| stamp_from_unix(now_s)));
        return false;
    };
    let has_changed = match observed {
        Some(MUST_CHANGE) => previous != MUST_CHANGE,
        Some(stamp) => stamp > previous,
        None => false,
    };
    if has_changed {
        *stored = observed;
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_schema_expires_at_its_time() {
        // 2023-11-14 22:13:20 UTC.
        let now_s = 1_700_000_000;
        for (attribute, value, expired) in [
            // FILETIME: now, one second later, and the two values for "never".
            ("accountExpires", "133444736000000000", true),
            ("accountExpires", "133444736010000000", false),
            ("accountExpires", "0", false),
            ("accountExpires", "9223372036854775807", false),
            // Days since 1970: today, tomorrow, and "never".
            ("shadowExpire", "19675", true),
            ("shadowExpire", "19676", false),
            ("shadowExpire", "-1", false),
            // Generalized time: just past, the next minute, and now.
            ("pwdEndTime", "20231114221319.5Z", true),
            ("pwdEndTime", "202311142214Z", false),
            ("krbPrincipalExpiration", "20231114221320Z", true),
        ] {
            let entry = SearchEntry {
                dn: String::new(),
                attrs: [(attribute.to_owned(), vec![value.to_owned()])].into(),
                bin_attrs: [].into(),
            };
            assert_eq!(is_expired(&entry, now_s), expired, "{attribute}: {value}");
        }
    }
}
