//! Formats ages and lifetimes for the output of `hearth iam`.

/// Formats a duration in whole minutes, hours or days.
pub(super) fn format_duration(ms: u64) -> String {
    let minutes = ms / 60_000;
    let hours = minutes / 60;
    match hours {
        0 => format!("{minutes} min"),
        1..48 => format!("{hours} h"),
        _ => format!("{} d", hours / 24),
    }
}
