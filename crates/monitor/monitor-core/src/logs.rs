//! Log queries, and the selection of the lines that match them.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Default number of lines that a query returns.
pub const DEFAULT_LINES: u32 = 100;
/// Maximum number of lines that a query returns.
pub const MAX_LINES: u32 = 10_000;
/// The end of the year 9999, in milliseconds since 1970.
pub const MAX_SINCE_MS: u64 = 253_402_300_799_999;
/// Longer lines are truncated.
const MAX_LINE_BYTES: usize = 4096;
/// The format of the timestamp at the start of a line. `0` stands for any digit.
const TIMESTAMP_PATTERN: &[u8] = b"0000-00-00T00:00:00.000000Z";

/// Which lines to return.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct LogQuery {
    /// Only this node. Default: all nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Only this process, the processes of this role, or `supervisor`. Default: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
    /// How many of the newest matching lines to return. Default: 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 10000)]
    pub lines: Option<u32>,
    /// Only lines from this time on, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(maximum = 253_402_300_799_999_u64)]
    pub since_ms: Option<u64>,
    /// Only lines that contain this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contains: Option<String>,
}

/// One line of a log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LogEntry {
    /// When the line was written (RFC 3339, UTC). A line without a timestamp has that of the previous line,
    /// or an empty string.
    pub time: String,
    /// The node that wrote the line.
    pub node: String,
    /// The process that wrote the line.
    pub process: String,
    /// The line without its timestamp, truncated to 4 KiB.
    pub message: String,
}

/// A page of log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LogPage {
    /// The matching lines, oldest first.
    pub entries: Vec<LogEntry>,
    /// The logs that could not be read, each with the reason.
    pub errors: Vec<String>,
}

impl LogQuery {
    /// How many lines to return.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.lines.unwrap_or(DEFAULT_LINES).min(MAX_LINES) as usize
    }
}

impl LogPage {
    /// Merges another page into this one by time, and keeps the newest `limit` lines.
    pub fn merge(&mut self, other: Self, limit: usize) {
        self.errors.extend(other.errors);
        self.entries.extend(other.entries);
        self.entries.sort_by(|a, b| a.time.cmp(&b.time));
        self.entries.drain(..self.entries.len().saturating_sub(limit));
    }
}

/// Splits a line into its leading timestamp, if it has one, and the rest.
#[must_use]
pub fn split_time(line: &str) -> (Option<&str>, &str) {
    match line.split_at_checked(TIMESTAMP_PATTERN.len()) {
        Some((time, rest)) if matches_timestamp_pattern(time) => (Some(time), rest.trim_start()),
        _ => (None, line),
    }
}

fn matches_timestamp_pattern(text: &str) -> bool {
    text.bytes()
        .zip(TIMESTAMP_PATTERN)
        .all(|(byte, &expected)| match expected {
            b'0' => byte.is_ascii_digit(),
            _ => byte == expected,
        })
}

/// Returns the last `limit` lines of `text` that are not older than `since` and that contain `contains`. The
/// boolean is true if an earlier part of the log could add to the result.
///
/// `since` is a timestamp, or a prefix of one, and is compared as text. An empty `since` or `contains`
/// matches every line. `node` and `process` only label the entries.
#[must_use]
pub fn select(
    text: &str,
    node: &str,
    process: &str,
    since: &str,
    contains: &str,
    limit: usize,
) -> (Vec<LogEntry>, bool) {
    let mut time = "";
    let mut matching = vec![];
    let mut reached_older_lines = false;
    for line in text.lines() {
        let (line_time, message) = split_time(line);
        // A line without a timestamp continues the previous line, and takes its time.
        if let Some(line_time) = line_time {
            time = line_time;
            reached_older_lines |= line_time < since;
        }
        if time >= since && !message.is_empty() && message.contains(contains) {
            matching.push((time, message));
        }
    }

    let needs_older_lines = !reached_older_lines && matching.len() < limit;
    let newest = matching.drain(matching.len().saturating_sub(limit)..);
    let entries = newest.map(|(time, message)| LogEntry {
        time: time.to_owned(),
        node: node.to_owned(),
        process: process.to_owned(),
        message: message[..message.floor_char_boundary(MAX_LINE_BYTES)].to_owned(),
    });
    (entries.collect(), needs_older_lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_selected_by_time_text_and_number() {
        let text =
            "2026-01-01T00:00:01.000000Z  INFO one\n2026-01-01T00:00:02.000000Z ERROR two\nerror: three\n";
        let check = |since, contains, limit| {
            let (entries, needs_older_lines) = select(text, "n", "p", since, contains, limit);
            // Each line is shown with the seconds of its timestamp.
            let lines: Vec<_> = entries
                .iter()
                .map(|entry| format!("{} {}", &entry.time[17..19], entry.message))
                .collect();
            (lines.join("|"), needs_older_lines)
        };
        let any_time = "";
        let any_text = "";
        assert_eq!(
            check(any_time, any_text, 2),
            ("02 ERROR two|02 error: three".to_owned(), false)
        );
        assert_eq!(check(any_time, "one", 2), ("01 INFO one".to_owned(), true));
        assert_eq!(
            check("2026-01-01T00:00:02", "o", 9),
            ("02 ERROR two|02 error: three".to_owned(), false)
        );
        // A long line is cut at a character boundary, and `€` has three bytes.
        let (long, _) = select(&"€".repeat(5000), "n", "p", any_time, any_text, 1);
        assert_eq!(long[0].message.len(), 4095);
    }
}
