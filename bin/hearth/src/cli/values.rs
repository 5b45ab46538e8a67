//! Parsers of argument values: sizes, durations, labels.

use plasmavmc_client::types::RestartPolicy;

pub(crate) fn restart_policy(text: &str) -> Result<RestartPolicy, &'static str> {
    let found = RestartPolicy::ALL
        .into_iter()
        .find(|policy| policy.as_str() == text);
    found.ok_or("use on-failure, always or never")
}

/// `KEY=VALUE`.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| "give KEY=VALUE, as in rack=a".to_owned())?;
    Ok((key.to_owned(), value.to_owned()))
}

/// `KEY=VALUE`, or `KEY-` to take it away.
pub(crate) fn label_change(text: &str) -> Result<(String, Option<String>), String> {
    match text.strip_suffix('-').filter(|key| !key.contains('=')) {
        Some(key) => Ok((key.to_owned(), None)),
        None => pair(text)
            .map(|(key, value)| (key, Some(value)))
            .map_err(|_| "give KEY=VALUE to set a label, KEY- to take one away".to_owned()),
    }
}

/// `90s`, `30m`, `1h`, `2d`.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let wrong = || "give a time such as 30m, 1h or 2d".to_owned();
    let (number, unit) = text
        .split_at_checked(text.len().saturating_sub(1))
        .ok_or_else(wrong)?;
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 24 * 3600,
        _ => return Err(wrong()),
    };
    let number: u64 = number.parse().map_err(|_| wrong())?;
    number.checked_mul(unit).ok_or_else(wrong)
}

/// `256MiB`, `2GiB`, `2G` or a number of bytes.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.get(digits.len()..).unwrap_or_default();
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kib" => 10,
        "m" | "mib" => 20,
        "g" | "gib" => 30,
        "t" | "tib" => 40,
        _ => {
            return Err(format!(
                "`{unit}` is not a unit; use KiB, MiB, GiB or TiB, as in 256MiB"
            ));
        }
    };
    let number: u64 = digits
        .trim()
        .parse()
        .map_err(|_| "give a size such as 256MiB or 2GiB".to_owned())?;
    number
        .checked_mul(1 << shift)
        .ok_or_else(|| "the size is too large".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(size("256MiB"), Ok(256 << 20));
        assert_eq!(size("2G"), Ok(2 << 30));
        assert_eq!(size("4096"), Ok(4096));
        for bad in ["", "MiB", "2 XB", "-1GiB", "99999999999TiB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn times_have_units() {
        assert_eq!(
            (seconds("90s"), seconds("1h"), seconds("2d")),
            (Ok(90), Ok(3600), Ok(172_800))
        );
        for bad in ["", "h", "1", "1w", "-1h", "1é"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn labels_are_parsed() {
        assert_eq!(
            label_change("rack=a-"),
            Ok(("rack".to_owned(), Some("a-".to_owned())))
        );
        assert_eq!(label_change("rack-"), Ok(("rack".to_owned(), None)));
        assert!(label_change("rack").is_err() && pair("rack").is_err());
    }
}
