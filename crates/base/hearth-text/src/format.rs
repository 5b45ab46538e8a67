//! Formats sizes, durations and lists for messages and tables.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const SIZE_UNITS: [(&str, u64); 4] = [("TiB", TIB), ("GiB", GIB), ("MiB", MIB), ("KiB", KIB)];

const MINUTE_SECONDS: u64 = 60;
const HOUR_SECONDS: u64 = 60 * MINUTE_SECONDS;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

/// Formats a resource's size for a table, in the largest unit up to GiB that divides it. If none does, the
/// size is rounded down in the largest unit up to MiB that leaves at least two digits.
#[must_use]
pub fn size(bytes: u64) -> String {
    if let Some(text) = in_whole_units(bytes, GIB) {
        text
    } else if bytes >= 10 * MIB {
        format!("{} MiB", bytes / MIB)
    } else if bytes >= 10 * KIB {
        format!("{} KiB", bytes / KIB)
    } else {
        format!("{bytes} B")
    }
}

/// Formats a size without rounding, so that a request just above a limit does not look equal to the limit.
#[must_use]
pub fn exact_size(bytes: u64) -> String {
    in_whole_units(bytes, TIB).unwrap_or_else(|| format!("{bytes} bytes"))
}

/// Formats an amount of free space or of progress, whose last digits do not matter.
#[must_use]
pub fn rounded_size(bytes: u64) -> String {
    if bytes >= 10 * GIB {
        format!("{} GiB", bytes / GIB)
    } else if bytes >= MIB {
        format!("{} MiB", bytes / MIB)
    } else {
        format!("{} KiB", bytes.div_ceil(KIB))
    }
}

/// Formats an average or a rate with one decimal, such as `1.5 MiB`.
#[must_use]
pub fn fractional_size(bytes: f64) -> String {
    for (name, unit) in SIZE_UNITS {
        let value = bytes / unit as f64;
        if value >= 1.0 {
            return format!("{value:.1} {name}");
        }
    }
    format!("{bytes:.0} B")
}

/// Formats `bytes` in the largest unit from KiB to `largest_unit` that divides it, if there is such a unit.
fn in_whole_units(bytes: u64, largest_unit: u64) -> Option<String> {
    for (name, unit) in SIZE_UNITS {
        if unit <= largest_unit && bytes >= unit && bytes.is_multiple_of(unit) {
            return Some(format!("{} {name}", bytes / unit));
        }
    }
    None
}

struct TimeUnit {
    seconds: u64,
    name: &'static str,
    symbol: char,
}

impl TimeUnit {
    const fn new(seconds: u64, name: &'static str, symbol: char) -> Self {
        Self {
            seconds,
            name,
            symbol,
        }
    }

    /// Returns the largest unit that fits twice, so that 90 minutes are not shown as one or two hours.
    const fn for_duration(seconds: u64) -> Self {
        if seconds >= 2 * DAY_SECONDS {
            Self::new(DAY_SECONDS, "days", 'd')
        } else if seconds >= 2 * HOUR_SECONDS {
            Self::new(HOUR_SECONDS, "h", 'h')
        } else if seconds >= 2 * MINUTE_SECONDS {
            Self::new(MINUTE_SECONDS, "min", 'm')
        } else {
            Self::new(1, "s", 's')
        }
    }
}

/// Formats a duration for a sentence, such as `5 min`, rounded to the nearest unit.
#[must_use]
pub fn duration(seconds: u64) -> String {
    let unit = TimeUnit::for_duration(seconds);
    let count = seconds.saturating_add(unit.seconds / 2) / unit.seconds;
    format!("{count} {}", unit.name)
}

/// Formats a duration as one word for a table, such as `5m`, rounded down.
#[must_use]
pub fn compact_duration(seconds: u64) -> String {
    let unit = TimeUnit::for_duration(seconds);
    format!("{}{}", seconds / unit.seconds, unit.symbol)
}

/// Lists the first `max_items` items and counts the rest, as in `a, b, c and 7 more`.
pub fn list<T: AsRef<str>>(items: impl IntoIterator<Item = T>, max_items: usize) -> String {
    let items: Vec<T> = items.into_iter().collect();
    let listed: Vec<&str> = items.iter().take(max_items).map(AsRef::as_ref).collect();
    match items.len() - listed.len() {
        0 => listed.join(", "),
        omitted => format!("{} and {omitted} more", listed.join(", ")),
    }
}

/// Returns the first `max_chars` characters of `text`.
#[must_use]
pub fn truncate(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_size_format_rounds_as_documented() {
        // Bytes, then the results of `size`, `exact_size`, `rounded_size` and `fractional_size`.
        let cases = [
            (0, ["0 B", "0 bytes", "0 KiB", "0 B"]),
            (1025, ["1025 B", "1025 bytes", "2 KiB", "1.0 KiB"]),
            (MIB + 1, ["1024 KiB", "1048577 bytes", "1 MiB", "1.0 MiB"]),
            (1536 * MIB, ["1536 MiB", "1536 MiB", "1536 MiB", "1.5 GiB"]),
            (
                10 * GIB + 1,
                ["10240 MiB", "10737418241 bytes", "10 GiB", "10.0 GiB"],
            ),
            (TIB, ["1024 GiB", "1 TiB", "1024 GiB", "1.0 TiB"]),
        ];
        for (bytes, expected) in cases {
            let actual = [
                size(bytes),
                exact_size(bytes),
                rounded_size(bytes),
                fractional_size(bytes as f64),
            ];
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn durations_use_the_largest_unit_that_fits_twice() {
        let seconds = [119, 150, 2 * HOUR_SECONDS, 2 * DAY_SECONDS];
        assert_eq!(seconds.map(duration), ["119 s", "3 min", "2 h", "2 days"]);
        assert_eq!(seconds.map(compact_duration), ["119s", "2m", "2h", "2d"]);
    }

    #[test]
    fn a_long_list_counts_the_omitted_items() {
        assert_eq!(list(["a", "b"], 2), "a, b");
        assert_eq!(list(["a", "b", "c"], 2), "a, b and 1 more");
    }

    #[test]
    fn truncation_counts_characters_instead_of_bytes() {
        assert_eq!(truncate("äöü", 2), "äö");
    }
}
