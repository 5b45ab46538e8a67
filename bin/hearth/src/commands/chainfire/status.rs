//! `hearth chainfire status`: shows each member's Raft state, database size and fsync latency.

use anyhow::Result;
use chainfire_client::MemberStatus;
use futures::future::join_all;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::access::ClusterAccess;
use crate::failure::fail;
use crate::output::{Format, Output, Row, note};

/// Prefix of a member's fsync latency gauges.
const FSYNC_GAUGE_PREFIX: &str = "chainfire_fsync_";
/// Prefix of the buckets of the fsync latency histogram, which has the name that etcd's dashboards expect.
const FSYNC_BUCKET_PREFIX: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"";
/// Width of the histogram's longest bar, in characters.
const MAX_BAR_WIDTH: u64 = 40;
/// The leader id that a member reports if it knows no leader.
const NO_LEADER_ID: u64 = 0;
/// The role that is shown for such a member.
const NO_LEADER_ROLE: &str = "no leader";

#[derive(Debug, Serialize)]
struct MemberRow {
    name: String,
    id: String,
    endpoint: String,
    role: String,
    raft_term: u64,
    revision: i64,
    raft_index: u64,
    /// Number of entries that the member has committed but not yet applied.
    #[serde(rename = "behind")]
    apply_lag: u64,
    db_bytes: i64,
    db_in_use_bytes: i64,
    /// Zero if there is no quota.
    quota_bytes: i64,
    fsync: FsyncLatency,
    version: String,
    alarms: Vec<String>,
    errors: Vec<String>,
}

/// A member's Raft log fsync latency. The percentiles and the maximum cover its last 128 syncs. Everything is
/// empty if the member's metrics could not be fetched.
#[derive(Debug, Default, PartialEq, Serialize)]
struct FsyncLatency {
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    worst_ms: Option<f64>,
    /// Histogram of all syncs since the member started: each bucket's upper bound in milliseconds (`None` for
    /// infinity) and its non-cumulative count.
    #[serde(rename = "classes")]
    buckets: Vec<(Option<f64>, u64)>,
}

impl Row for MemberRow {
    const HEADER: &'static [&'static str] = &[
        "member",
        "id",
        "endpoint",
        "role",
        "term",
        "revision",
        "index",
        "lag",
        "size",
        "in use",
        "quota",
        "fsync p50/p99/max ms",
        "version",
        "error",
    ];

    fn cells(&self) -> Vec<String> {
        let ms = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}"));
        let quota = match self.quota_bytes {
            0 => "-".to_owned(),
            bytes => format_mib(bytes),
        };
        let problems: Vec<&str> = self
            .alarms
            .iter()
            .chain(&self.errors)
            .map(String::as_str)
            .collect();
        vec![
            self.name.clone(),
            self.id.clone(),
            self.endpoint.clone(),
            self.role.clone(),
            self.raft_term.to_string(),
            self.revision.to_string(),
            self.raft_index.to_string(),
            self.apply_lag.to_string(),
            format_mib(self.db_bytes),
            format_mib(self.db_in_use_bytes),
            quota,
            format!(
                "{}/{}/{}",
                ms(self.fsync.p50_ms),
                ms(self.fsync.p99_ms),
                ms(self.fsync.worst_ms)
            ),
            self.version.clone(),
            problems.join("; "),
        ]
    }
}

/// Formats a size, rounded to the nearest MiB.
fn format_mib(bytes: i64) -> String {
    const MIB: i64 = 1 << 20;
    format!("{} MiB", (bytes + MIB / 2).div_euclid(MIB))
}

/// Queries every member. Fails if any member does not respond or has no leader, so that scripts can poll this
/// command.
pub(super) async fn run(access: &ClusterAccess, out: Output) -> Result<()> {
    let client = access.all_members().await?;
    let responses = client.status().await;
    let (members, alarms) = tokio::join!(client.member_list(), client.alarms());
    // If these requests fail, the rows just lack names and alarms.
    let members = members.unwrap_or_default();
    let alarms = alarms.unwrap_or_default();
    let metrics = join_all(responses.iter().map(|(endpoint, _)| access.metrics(endpoint))).await;
    let mut rows = Vec::new();
    let mut unresponsive = Vec::new();
    for ((endpoint, response), metrics) in responses.into_iter().zip(metrics) {
        match response {
            Ok(status) => {
                let member = members.iter().find(|member| member.id == status.id);
                let name = member.map_or(String::new(), |member| member.name.clone());
                let fsync = parse_fsync_latency(&metrics.unwrap_or_default());
                let member_alarms = alarms
                    .iter()
                    .filter(|alarm| alarm.member_id == status.id)
                    .map(|alarm| alarm.kind.clone())
                    .collect();
                rows.push(member_row(name, status, fsync, member_alarms));
            }
            Err(error) => unresponsive.push((endpoint, error.to_string())),
        }
    }

    out.list(&rows)?;
    if out.format == Format::Table {
        rows.iter().for_each(print_histogram);
    }
    for (endpoint, error) in &unresponsive {
        note(format!("{endpoint} is not responding: {error}"));
    }
    let leaderless = rows.iter().filter(|row| row.role == NO_LEADER_ROLE).count();
    if unresponsive.is_empty() && leaderless == 0 {
        return Ok(());
    }

    Err(fail(
        ErrorKind::Unavailable,
        format!(
            "{} members are not responding, {leaderless} have no leader",
            unresponsive.len()
        ),
        "a quorum is required: start the stopped members; if the majority is permanently lost, use `hearth chainfire recover` (see docs/guides/chainfire.md)",
    ))
}

fn member_row(name: String, status: MemberStatus, fsync: FsyncLatency, alarms: Vec<String>) -> MemberRow {
    let role = match status.leader {
        NO_LEADER_ID => NO_LEADER_ROLE,
        leader if leader == status.id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    };
    MemberRow {
        name,
        id: format!("{:x}", status.id),
        endpoint: status.endpoint,
        role: role.to_owned(),
        raft_term: status.raft_term,
        revision: status.revision,
        raft_index: status.raft_index,
        apply_lag: status.raft_index.saturating_sub(status.raft_applied_index),
        db_bytes: status.db_size,
        db_in_use_bytes: status.db_size_in_use,
        quota_bytes: status.db_size_quota,
        fsync,
        version: status.version,
        alarms,
        errors: status.errors,
    }
}

fn print_histogram(row: &MemberRow) {
    let buckets = &row.fsync.buckets;
    let max_count = buckets.iter().map(|(_, count)| *count).max().unwrap_or(0);
    if max_count == 0 {
        return;
    }
    note("");
    note(format!("log fsync latency of {} since it started:", row.name));
    for (upper_bound, count) in buckets.iter().filter(|(_, count)| *count > 0) {
        let upper_bound = upper_bound.map_or_else(|| "     more".to_owned(), |ms| format!("{ms:>8.3} ms"));
        let bar_width = usize::try_from((count * MAX_BAR_WIDTH).div_ceil(max_count)).unwrap_or(0);
        note(format!(
            "  up to {upper_bound}  {:<40}  {count}",
            "#".repeat(bar_width)
        ));
    }
}

/// Extracts the fsync latency from metrics in the Prometheus text format.
fn parse_fsync_latency(text: &str) -> FsyncLatency {
    FsyncLatency {
        p50_ms: parse_gauge_ms(text, "p50_us"),
        p99_ms: parse_gauge_ms(text, "p99_us"),
        worst_ms: parse_gauge_ms(text, "worst_us"),
        buckets: parse_buckets(text),
    }
}

/// Reads an fsync gauge, which is in microseconds, and returns its value in milliseconds.
fn parse_gauge_ms(text: &str, name: &str) -> Option<f64> {
    let line_start = format!("{FSYNC_GAUGE_PREFIX}{name} ");
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(line_start.as_str()))?;
    let microseconds: f64 = value.trim().parse().ok()?;
    Some(microseconds / 1000.0)
}

/// Parses the histogram's buckets, converting Prometheus's cumulative counts into counts per bucket.
fn parse_buckets(text: &str) -> Vec<(Option<f64>, u64)> {
    let mut buckets = Vec::new();
    let mut previous_count = 0;
    for line in text
        .lines()
        .filter_map(|line| line.strip_prefix(FSYNC_BUCKET_PREFIX))
    {
        // The rest of the line reads `SECONDS"} COUNT`. The last bucket's bound is `+Inf`.
        let Some((bound, count)) = line.split_once("\"}") else {
            continue;
        };
        let upper_bound_ms = match bound.parse::<f64>() {
            Ok(seconds) if seconds.is_finite() => Some(seconds * 1000.0),
            _ => None,
        };
        let count = count.trim().parse::<u64>().unwrap_or(previous_count);
        buckets.push((upper_bound_ms, count.saturating_sub(previous_count)));
        previous_count = count;
    }
    buckets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fsync_latency_is_parsed_from_the_metrics() {
        let text = "# TYPE chainfire_fsync_p50_us gauge\n\
             chainfire_fsync_p50_us 1000\n\
             chainfire_fsync_p99_us 4250\n\
             chainfire_fsync_worst_us 9500\n\
             etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 90\n\
             etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 98\n\
             etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 100\n";
        let expected = FsyncLatency {
            p50_ms: Some(1.0),
            p99_ms: Some(4.25),
            worst_ms: Some(9.5),
            buckets: vec![(Some(1.0), 90), (Some(2.0), 8), (None, 2)],
        };
        assert_eq!(parse_fsync_latency(text), expected);
        assert_eq!(parse_fsync_latency(""), FsyncLatency::default());
    }
}
