//! Reads the logs of this node and of other nodes.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures::StreamExt;
use hearth_node::{Layout, Process};
use monitor_core::logs::{LogEntry, LogPage, LogQuery, MAX_SINCE_MS, select};

use crate::cluster::CONCURRENT_MACHINES;
use crate::http::parse;
use crate::{Member, Probe, ProbeError, ProcessHandle, paths};

/// The name of the log of the supervisor, which starts the node's other processes.
const SUPERVISOR: &str = "supervisor";
/// Initial size of the window that is read from the end of a file. It is multiplied by
/// `WINDOW_GROWTH_FACTOR` until enough lines match.
const FIRST_WINDOW_BYTES: u64 = 64 << 10;
const WINDOW_GROWTH_FACTOR: u64 = 16;
/// Maximum number of bytes searched in one file.
const MAX_WINDOW_BYTES: u64 = 64 << 20;
/// Maximum number of lines searched in the journal.
const MAX_JOURNAL_LINES: &str = "20000";
/// Number of lines at the end of a log that are searched for an exit error.
const ERROR_LINES: usize = 10;

/// Which lines of one log to return.
struct Selection<'a> {
    /// Labels the returned entries; it does not filter them.
    node: &'a str,
    process: &'a str,
    /// The earliest time, from [`format_timestamp`]. Empty for no limit.
    since: &'a str,
    /// Text that a line must contain. Empty for any line.
    contains: &'a str,
    limit: usize,
}

impl Selection<'_> {
    /// Returns the last `limit` selected lines of `text`.
    fn tail_of(&self, text: &str, limit: usize) -> Tail {
        let (entries, needs_older_lines) =
            select(text, self.node, self.process, self.since, self.contains, limit);
        Tail {
            entries,
            needs_older_lines,
        }
    }
}

/// The last selected lines of a part of a log.
struct Tail {
    entries: Vec<LogEntry>,
    /// Whether an earlier part of the log could add to `entries`.
    needs_older_lines: bool,
}

/// Whether the query asks for all processes, or names this one by its local name, its role or its
/// cluster-wide name.
fn is_selected(query: &LogQuery, process: &Process) -> bool {
    let names = [
        process.name.as_str(),
        process.role.name,
        process.cluster_wide_name.as_str(),
    ];
    query
        .process
        .as_deref()
        .is_none_or(|requested| names.contains(&requested))
}

impl Probe {
    /// Returns the newest matching lines from all machines that this node may query.
    ///
    /// # Errors
    /// Fails if the query names an unknown node or process.
    pub async fn logs(&self, query: &LogQuery) -> Result<LogPage, ProbeError> {
        let mut members = self.members().await;

        // Keep only the machines that have the requested node and process. The supervisor is on every
        // machine.
        if let Some(node) = &query.node {
            // A single machine may run several nodes.
            let is_local = self.layout.spec.node_names().contains(node);
            members.retain(|member| member.name == *node || (is_local && self.is_self(member)));
            if members.is_empty() {
                return Err(ProbeError::UnknownNode(node.clone()));
            }
        }
        if let Some(name) = &query.process
            && name != SUPERVISOR
        {
            members.retain(|member| {
                self.processes_on(member)
                    .iter()
                    .any(|process| is_selected(query, process))
            });
            if members.is_empty() {
                return Err(ProbeError::UnknownProcess(name.clone()));
            }
        }

        let pages: Vec<_> = members.iter().map(|member| self.logs_of(member, query)).collect();
        let mut pages = futures::stream::iter(pages).buffered(CONCURRENT_MACHINES);
        let mut merged = LogPage::default();
        while let Some(page) = pages.next().await {
            merged.merge(page, query.limit());
        }
        Ok(merged)
    }

    async fn logs_of(&self, member: &Member, query: &LogQuery) -> LogPage {
        if self.is_self(member) {
            return self.local_logs(query).await;
        }
        let body = self.query_peer(member, paths::LOGS, query).await;
        match body.and_then(|body| parse(&body)) {
            Ok(page) => page,
            Err(reason) => {
                let mut page = LogPage::default();
                page.errors
                    .push(format!("{} does not respond: {reason}", member.name));
                page
            }
        }
    }

    /// Returns the newest matching lines from this machine.
    pub async fn local_logs(&self, query: &LogQuery) -> LogPage {
        let layout = self.layout.clone();
        let query = query.clone();
        let page = tokio::task::spawn_blocking(move || read(&layout, &query));
        page.await.unwrap_or_default()
    }
}

/// The names of the logs that a query selects.
pub(crate) fn selected_logs(layout: &Layout, query: &LogQuery) -> Vec<String> {
    let processes = layout
        .processes()
        .into_iter()
        .filter(|process| is_selected(query, process));
    let includes_supervisor = query
        .process
        .as_deref()
        .is_none_or(|requested| requested == SUPERVISOR);
    let mut names: Vec<String> = processes.map(|process| process.name).collect();
    if includes_supervisor {
        names.push(SUPERVISOR.to_owned());
    }
    names
}

/// Reads this machine's logs that the query selects, and merges them by time.
pub(crate) fn read(layout: &Layout, query: &LogQuery) -> LogPage {
    let since = query.since_ms.map(format_timestamp).unwrap_or_default();
    let mut merged = LogPage::default();
    for name in selected_logs(layout, query) {
        let selection = Selection {
            node: layout.spec.name.as_str(),
            process: &name,
            since: &since,
            contains: query.contains.as_deref().unwrap_or_default(),
            limit: query.limit(),
        };
        let mut page = LogPage::default();
        match read_log(layout, &selection) {
            Ok(entries) => page.entries = entries,
            Err(error) => page
                .errors
                .push(format!("{name} on {}: {error}", layout.spec.name)),
        }
        merged.merge(page, query.limit());
    }
    merged
}

/// Formats a time like the timestamps in log lines, so that the two can be compared as strings.
fn format_timestamp(ms: u64) -> String {
    let ms = ms.min(MAX_SINCE_MS);
    let seconds = hearth_service::clock::rfc3339(Duration::from_secs(ms / 1000)).unwrap_or_default();
    // Log lines have microseconds, so three zeros follow the milliseconds.
    format!("{}.{:03}000Z", seconds.trim_end_matches('Z'), ms % 1000)
}

/// Returns the error with which a process last exited: an `error: ` line after the last regular log event.
pub(crate) fn last_error(layout: &Layout, name: &str) -> Option<String> {
    // Read the end of the log, without any filter.
    let selection = Selection {
        node: "",
        process: name,
        since: "",
        contains: "",
        limit: ERROR_LINES,
    };
    let entries = read_log(layout, &selection).ok()?;
    let is_event = |line: &str| {
        ["INFO", "WARN", "ERROR", "DEBUG", "TRACE"]
            .iter()
            .any(|level| line.starts_with(level))
    };
    // Search backwards from the end, as far as the last regular event.
    let mut after_last_event = entries.iter().rev().take_while(|entry| !is_event(&entry.message));
    let error = after_last_event.find_map(|entry| entry.message.strip_prefix("error: "))?;
    Some(format!("{error:.500}"))
}

/// Whether the process runs with a stderr that is not a file, which is taken to be the journal.
fn logs_to_journal(layout: &Layout, process: &str) -> bool {
    let Some(handle) = ProcessHandle::from_file(&layout.pid_file(process)) else {
        return false;
    };
    // Descriptor 2 is stderr. For a file its link is an absolute path; for a socket it reads `socket:[N]`.
    std::fs::read_link(format!("/proc/{}/fd/2", handle.pid)).is_ok_and(|target| target.is_relative())
}

fn read_log(layout: &Layout, selection: &Selection<'_>) -> io::Result<Vec<LogEntry>> {
    let current = layout.log(selection.process);
    // The journal takes precedence, because a log file may be left over from when the supervisor ran the
    // process.
    let writes_to_journal = logs_to_journal(layout, selection.process);
    if !current.exists() || writes_to_journal {
        return Ok(read_journal(layout, selection));
    }

    // Read from the newest file to the oldest (`NAME.log`, `NAME.log.1`, ...).
    let rotated = (1..).map(|number| current.with_extension(format!("log.{number}")));
    let paths = std::iter::once(current.clone()).chain(rotated);
    let mut entries = vec![];
    for path in paths.take_while(|path| path.exists()) {
        let remaining = selection.limit - entries.len();
        let older = read_file(&path, selection, remaining)?;
        // Put this file's lines before those of the newer files.
        entries.splice(..0, older.entries);
        if !older.needs_older_lines {
            break;
        }
    }
    Ok(entries)
}

/// Returns the last `limit` selected lines of a file.
fn read_file(path: &Path, selection: &Selection<'_>, limit: usize) -> io::Result<Tail> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut window = FIRST_WINDOW_BYTES;
    loop {
        let start = length.saturating_sub(window);
        let mut bytes = vec![];
        file.seek(SeekFrom::Start(start))?;
        (&file).take(length - start).read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        // A window that does not start at the beginning of the file may start mid-line, so its first line is
        // dropped.
        let text = if start > 0 {
            let (_partial_line, whole_lines) = text.split_once('\n').unwrap_or_default();
            whole_lines
        } else {
            &text
        };
        let tail = selection.tail_of(text, limit);
        let can_grow_window = start > 0 && window < MAX_WINDOW_BYTES;
        if !tail.needs_older_lines || !can_grow_window {
            return Ok(tail);
        }
        window = MAX_WINDOW_BYTES.min(window * WINDOW_GROWTH_FACTOR);
    }
}

/// Reads a process's log from the journal. A deployment with one systemd unit per process has no log files.
fn read_journal(layout: &Layout, selection: &Selection<'_>) -> Vec<LogEntry> {
    let has_systemd = Path::new("/run/systemd/system").exists();
    if !has_systemd {
        return vec![];
    }
    let Some(process) = layout.process(selection.process) else {
        return vec![];
    };
    let unit = match process.role.name {
        role @ ("agent" | "guard") => format!("hearth-{role}@{}.service", process.node),
        _ => format!("hearth@{}.service", process.name),
    };
    let output = Command::new("journalctl")
        .args([
            "--quiet",
            "--no-pager",
            "--output=cat",
            "--lines",
            MAX_JOURNAL_LINES,
        ])
        .arg(format!("_SYSTEMD_UNIT={unit}"))
        .output();
    let stdout = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&stdout);
    selection.tail_of(&text, selection.limit).entries
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hearth_node::NodeSpec;

    use super::*;

    #[test]
    fn queries_span_windows_rotated_files_and_processes() {
        let data = tempfile::tempdir().unwrap();
        let layout = Layout::new(data.path(), NodeSpec::new("a".parse().unwrap())).unwrap();
        fs::create_dir(data.path().join("log")).unwrap();
        // Returns one line for each millisecond in `from..to`. The line's text contains its time.
        let lines = |from: u64, to: u64| -> String {
            (from..to)
                .map(|ms| format!("{}  INFO line {ms}.\n", format_timestamp(ms)))
                .collect()
        };
        // The log of `aegis` is larger than the first window, and has a rotated file. The log of `api` ends
        // with an exit error that is not UTF-8.
        fs::write(data.path().join("log/aegis.log.1"), lines(0, 10)).unwrap();
        fs::write(layout.log("aegis"), lines(10, 4000)).unwrap();
        fs::write(
            layout.log("api"),
            [lines(3998, 3999).as_bytes(), b"error: \xff\n"].concat(),
        )
        .unwrap();
        // Runs the default query with `change` applied, and returns each entry as `PROCESS MESSAGE`.
        let run_query = |change: &dyn Fn(&mut LogQuery)| {
            let mut query = LogQuery::default();
            change(&mut query);
            let entries = read(&layout, &query).entries.into_iter();
            entries
                .map(|entry| format!("{} {}", entry.process, entry.message))
                .collect::<Vec<_>>()
        };

        // The newest lines of both logs are merged by time.
        assert_eq!(
            run_query(&|query| query.lines = Some(3)),
            [
                "api INFO line 3998.",
                "api error: \u{fffd}",
                "aegis INFO line 3999."
            ]
        );
        // Line 7 is in the rotated file.
        assert_eq!(
            run_query(&|query| query.contains = Some("line 7.".to_owned())),
            ["aegis INFO line 7."]
        );
        // A query by time spans both files of `aegis`, and omits only its lines 0 to 4.
        let since_line_5 = run_query(&|query| {
            query.since_ms = Some(5);
            query.lines = Some(9000);
            query.process = Some("aegis".to_owned());
        });
        assert_eq!(since_line_5.len(), 4000 - 5);
        assert_eq!(since_line_5[0].as_str(), "aegis INFO line 5.");

        // Only `api` has exited with an error. Its invalid byte reads as the replacement character.
        assert_eq!(last_error(&layout, "api").unwrap(), "\u{fffd}");
        assert_eq!(last_error(&layout, "aegis"), None);
    }
}
