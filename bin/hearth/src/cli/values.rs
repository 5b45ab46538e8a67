//! Parsers for argument values such as sizes, durations and labels.

use std::ops::RangeInclusive;

use hearth_service::clock;
use plasmavmc_client::types::RestartPolicy;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub(crate) fn restart_policy(text: &str) -> Result<RestartPolicy, &'static str> {
    let matching = RestartPolicy::ALL
        .into_iter()
        .find(|policy| policy.as_str() == text);
    matching.ok_or("use on-failure, always or never")
}

/// Parses `KEY=VALUE`.
pub(crate) fn key_value_pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| "use KEY=VALUE, for example rack=a".to_owned())?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses `KEY=VALUE`, which sets a label, or `KEY-`, which removes it.
pub(crate) fn label_change(text: &str) -> Result<(String, Option<String>), String> {
    // A trailing dash after `=` belongs to the value.
    if let Some(key) = text.strip_suffix('-')
        && !key.contains('=')
    {
        return Ok((key.to_owned(), None));
    }
    let (key, value) =
        key_value_pair(text).map_err(|_| "use KEY=VALUE to set a label, or KEY- to remove one".to_owned())?;
    Ok((key, Some(value)))
}

/// Parses a duration such as `90s`, `30m`, `1h 30m` or `2days` into whole seconds.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let hint = "use a duration such as 30m, 1h30m or 2d";
    // humantime reads `M` as months, but users easily type it when they mean minutes.
    if text.contains('M') {
        return Err(format!("`M` is ambiguous; {hint}"));
    }
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let duration = humantime::parse_duration(unsigned).map_err(|error| format!("{error}; {hint}"))?;
    if duration.subsec_nanos() != 0 {
        return Err(format!("fractions of a second are not supported; {hint}"));
    }
    Ok(duration.as_secs())
}

/// Like [`seconds`], but also accepts a bare number of seconds.
pub(crate) fn duration<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    duration_in(0..=u64::MAX)(text)
}

/// Returns a parser like [`duration`] that accepts only durations within `range`, in seconds.
pub(crate) fn duration_in<T: TryFrom<u64>>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        let duration_s = text.parse::<u64>().or_else(|_| seconds(text))?;
        if !range.contains(&duration_s) {
            return Err(format!("use {} to {} seconds", range.start(), range.end()));
        }
        T::try_from(duration_s).map_err(|_| "the duration is too long".to_owned())
    }
}

/// Parses Unix seconds, an RFC 3339 time or a duration before now, and returns Unix seconds.
pub(crate) fn point_in_time(text: &str) -> Result<u64, String> {
    if let Ok(unix_s) = text.parse() {
        return Ok(unix_s);
    }
    if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339)
        && let Ok(unix_s) = u64::try_from(time.unix_timestamp())
    {
        return Ok(unix_s);
    }
    if let Ok(age_s) = seconds(text) {
        return Ok(clock::now_s().saturating_sub(age_s));
    }
    Err(
        "use a duration before now (90m, 12h, 7d), an RFC 3339 time (2030-01-31T08:00:00Z) or Unix seconds"
            .to_owned(),
    )
}

/// Parses a size such as `256MiB`, `1.5GiB`, `2GB`, `2Gi`, `2G` or a number of bytes.
///
/// Every unit, including GB, is a power of 1024, as in QEMU, Proxmox and Docker. Memory and volumes are
/// allocated in whole MiB, so a fraction of a larger unit is rounded up to the next MiB.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    const MAX_DECIMALS: usize = 9;
    const MIB: u128 = 1 << 20;
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.get(number.len()..).unwrap_or_default();
    let unit_bytes: u128 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" | "ki" | "kib" => 1 << 10,
        "m" | "mb" | "mi" | "mib" => MIB,
        "g" | "gb" | "gi" | "gib" => 1 << 30,
        "t" | "tb" | "ti" | "tib" => 1 << 40,
        _ => {
            return Err(format!(
                "`{unit}` is not a unit; use KiB, MiB, GiB or TiB, as in 256MiB"
            ));
        }
    };
    if number.contains(',') {
        return Err("a comma is ambiguous; write 1.5GiB or 1536MiB".to_owned());
    }

    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    if unit_bytes == 1 && !fraction.is_empty() {
        return Err("a fraction needs a unit, as in 1.5GiB".to_owned());
    }

    // Avoid floating point: parse the digits without the decimal point, and divide by the power of ten
    // afterwards.
    let is_valid_fraction = fraction.len() <= MAX_DECIMALS && fraction.bytes().all(|b| b.is_ascii_digit());
    let scaled = match format!("{whole}{fraction}").parse::<u64>() {
        Ok(scaled) if is_valid_fraction => scaled,
        _ => return Err("use a size such as 256MiB or 2GiB".to_owned()),
    };
    let divisor = 10_u128.pow(fraction.len() as u32);
    let bytes = (u128::from(scaled) * unit_bytes).div_ceil(divisor);
    let granularity = if unit_bytes > MIB { MIB } else { 1 };
    u64::try_from(bytes.next_multiple_of(granularity)).map_err(|_| "the size is too large".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(size("256MiB"), Ok(256 << 20));
        assert_eq!(size("2G"), Ok(2 << 30));
        assert_eq!(size("4096"), Ok(4096));
        for text in [
            "2GB",
            "2gb",
            "2 GB",
            "2Gi",
            "2048MB",
            "2048Mi",
            "2097152kB",
            "2.0GiB",
            " 2GiB ",
        ] {
            assert_eq!(size(text), Ok(2 << 30), "{text}");
        }

        assert_eq!(size("1.5GiB"), Ok(1536 << 20));
        assert_eq!(size(".5TB"), Ok(512 << 30));
        // 1228.8 MiB is rounded up.
        assert_eq!(size("1.2GB"), Ok(1229 << 20));
        assert_eq!(size("1.5KiB"), Ok(1536));
        for bad in [
            "",
            "MiB",
            "2 XB",
            "-1GiB",
            "99999999999TiB",
            "1.5",
            "1,5GiB",
            "2,048MB",
            "1.2.3G",
            ".G",
            "1e3M",
            "1 2G",
        ] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn times_have_units() {
        assert_eq!(seconds("90s"), Ok(90));
        assert_eq!(seconds("1h"), Ok(3600));
        assert_eq!(seconds("2d"), Ok(172_800));
        assert_eq!(seconds("1h30m"), Ok(5400));
        assert_eq!(seconds("1w"), Ok(604_800));
        assert_eq!(duration("300"), Ok(300_u32));
        assert_eq!(duration("5m"), Ok(300_u64));
        assert!(duration::<u32>("200years").is_err());
        assert!(duration_in::<u32>(1..=3600)("2h").is_err());
        for bad in ["", "h", "1", "1x", "-1h", "1é", "30M", "500ms"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_point_in_time_is_absolute_or_relative() {
        assert_eq!(point_in_time("3600"), Ok(3600));
        assert_eq!(point_in_time("1970-01-01T02:00:00+01:00"), Ok(3600));
        let before = clock::now_s();
        let day_ago = point_in_time("1d").unwrap();
        let after = clock::now_s();
        assert!((before..=after).contains(&(day_ago + 86_400)));
        assert!(point_in_time("2030-01-31").is_err());
        assert!(point_in_time("yesterday").is_err());
    }

    #[test]
    fn labels_are_parsed() {
        assert_eq!(
            label_change("rack=a-"),
            Ok(("rack".to_owned(), Some("a-".to_owned())))
        );
        assert_eq!(label_change("rack-"), Ok(("rack".to_owned(), None)));
        assert!(label_change("rack").is_err());
        assert!(key_value_pair("rack").is_err());
    }
}
