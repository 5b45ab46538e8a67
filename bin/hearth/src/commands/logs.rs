//! `hearth cluster logs` and `hearth cluster support-bundle create`.
//!
//! On a cluster node, both use a [`Probe`], which collects the data itself with the node's certificates.
//! Elsewhere there is no probe, and they ask the API of the monitor service.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use hearth_service::clock;
use hearth_service::pki::write_private;
use hearth_types::ErrorKind;
use monitor_client::{LogEntry, LogPage, LogQuery};
use monitor_core::logs::{MAX_LINES, MAX_SINCE_MS};
use monitor_probe::Probe;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::env::Env;
use crate::cli::monitoring::Logs;
use crate::cluster::health::local_probe;
use crate::failure::fail;
use crate::output::{Format, bytes, escape, note, print};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Each poll overlaps the previous one by this much, because lines from different processes arrive out of
/// order.
const OVERLAP_MS: u64 = 10_000;

pub(super) async fn run(env: &Env, data_dir: &Path, args: Logs) -> Result<()> {
    let probe = local_probe(data_dir, &env.context)?;
    let mut query = LogQuery::default();
    query.node = args.node;
    query.process = args.process;
    query.contains = args.grep;
    query.lines = Some(args.lines);
    query.since_ms = args
        .since
        .map(|since_s| since_s.saturating_mul(1000).min(MAX_SINCE_MS));
    let first_page = fetch(env, probe.as_ref(), &query).await?;
    for error in &first_page.errors {
        note(format!("warning: {error}"));
    }
    if !args.follow && env.out.format != Format::Table {
        return env.out.show(&first_page.entries, &[]);
    }
    show(env, &first_page.entries)?;
    if !args.follow {
        return Ok(());
    }
    follow(env, probe.as_ref(), query, first_page).await
}

/// Polls for entries that come after `last_page` and prints them, until the command is interrupted.
async fn follow(env: &Env, probe: Option<&Probe>, mut query: LogQuery, mut last_page: LogPage) -> Result<()> {
    // Polls ask for more lines than the first query did, so they can return entries from before the first
    // printed one. Those are not shown.
    let first_printed_time = last_page
        .entries
        .first()
        .map(|entry| entry.time.clone())
        .unwrap_or_default();
    query.lines = Some(MAX_LINES);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let newest_ms = last_page.entries.last().and_then(|entry| time_ms(&entry.time));
        let overlap_start_ms = newest_ms.map(|ms| ms.saturating_sub(OVERLAP_MS));
        // The start of the query only moves forward. `None` is less than any time.
        query.since_ms = query.since_ms.max(overlap_start_ms);
        let page = fetch(env, probe, &query).await?;
        let new_errors = page
            .errors
            .iter()
            .filter(|error| !last_page.errors.contains(error));
        for error in new_errors {
            note(format!("warning: {error}"));
        }
        let new_entries = unseen_entries(&last_page.entries, &page.entries, &first_printed_time);
        show(env, &new_entries)?;
        last_page = page;
    }
}

fn time_ms(time: &str) -> Option<u64> {
    let seconds = OffsetDateTime::parse(time, &Rfc3339).ok()?.unix_timestamp();
    u64::try_from(seconds).ok()?.checked_mul(1000)
}

/// Returns the entries of `page` that are not in `seen` and not older than `start`, an RFC 3339 time. Each
/// entry of `seen` cancels only one equal entry, so a line that was logged twice is printed twice.
fn unseen_entries(seen: &[LogEntry], page: &[LogEntry], start: &str) -> Vec<LogEntry> {
    let mut seen_counts: BTreeMap<&LogEntry, usize> = BTreeMap::new();
    for entry in seen {
        *seen_counts.entry(entry).or_default() += 1;
    }
    let mut unseen = vec![];
    for entry in page {
        let count = seen_counts.entry(entry).or_default();
        if *count > 0 {
            *count -= 1;
        } else if entry.time.as_str() >= start {
            unseen.push(entry.clone());
        }
    }
    unseen
}

/// Reads logs with this node's certificates if there is a `probe`, and otherwise through a monitor's API.
async fn fetch(env: &Env, probe: Option<&Probe>, query: &LogQuery) -> Result<LogPage> {
    // A compute-only node's certificate cannot read other nodes' logs, so such a query goes to the monitor.
    let needs_monitor = |probe: &Probe| {
        probe.is_compute_only()
            && query
                .node
                .as_deref()
                .is_some_and(|node| node != probe.layout().spec.name.as_str())
    };
    if let Some(probe) = probe
        && !needs_monitor(probe)
    {
        return probe
            .logs(query)
            .await
            .map_err(|error| fail(ErrorKind::NotFound, error.to_string(), "omit it to read all logs"));
    }
    Ok(env.context.monitor().await?.logs(query).await?)
}

/// Prints one line per entry: text for the table format, and JSON otherwise.
fn show(env: &Env, entries: &[LogEntry]) -> Result<()> {
    let mut lines = Vec::new();
    for entry in entries {
        let line = match env.out.format {
            Format::Table => escape(&format!(
                "{} {}/{} {}",
                entry.time, entry.node, entry.process, entry.message
            )),
            _ => crate::output::unknown::as_sent(entry)?.to_string(),
        };
        lines.push(line);
    }
    if lines.is_empty() {
        Ok(())
    } else {
        print(&lines.join("\n"))
    }
}

pub(super) async fn support_bundle(env: &Env, data_dir: &Path, file: Option<PathBuf>) -> Result<()> {
    let file = file.unwrap_or_else(|| {
        let now = clock::rfc3339(Duration::from_secs(clock::now_s())).unwrap_or_default();
        format!("hearth-support-{}.tar.gz", now.replace([':', '-'], "")).into()
    });
    if file.exists() {
        let message = format!("`{}` already exists", file.display());
        return Err(fail(ErrorKind::AlreadyExists, message, "name a new file"));
    }
    let file = std::path::absolute(&file).context("invalid file name")?;
    let archive = match local_probe(data_dir, &env.context)? {
        Some(probe) => probe
            .support_bundle()
            .await
            .context("cannot build the support bundle")?,
        None => env.context.monitor().await?.support_bundle().await?,
    };
    write_private(&file, &archive)?;
    note(format!(
        "wrote {}; it has no keys or passwords, but it does have addresses and the names of users and VMs",
        bytes(archive.len() as u64)
    ));
    print(&escape(&file.display().to_string()))
}
