//! The process's resources: its limit on open files, and Prometheus's standard `process_*` metrics.

use std::{fmt, fs};

use nix::sys::{
    resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit},
    time::TimeValLike,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet},
    metrics::MetricType,
};

/// File descriptors that are reserved for the Raft log, the storage engine and peer connections.
const RESERVED_FILES: u64 = 512;

/// Raises the soft limit on open files to the hard limit, as Go programs do. Returns how many of the
/// requested connections fit within it.
pub fn allow_connections(requested: usize) -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return requested;
    };
    let limit = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    // Under a very low limit, clients still get half of it.
    let available = limit.saturating_sub(RESERVED_FILES).max(limit / 2);
    let allowed = requested.min(usize::try_from(available).unwrap_or(requested));
    if allowed < requested {
        tracing::info!(
            limit,
            connections = allowed,
            "the limit on open files restricts client connections"
        );
    }
    allowed
}

/// Collects the process metrics at scrape time.
#[derive(Debug)]
pub(crate) struct ProcessMetrics {
    started_s: u64,
}

impl ProcessMetrics {
    pub(crate) fn new() -> ProcessMetrics {
        let started_s = hearth_service::clock::since_epoch().as_secs();
        ProcessMetrics { started_s }
    }
}

impl Collector for ProcessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        // The lines look like `VmRSS: 1234 kB`.
        let status_bytes = |field: &str| {
            let rest = status.lines().find_map(|line| line.strip_prefix(field))?;
            let kibibytes: u64 = rest.split_whitespace().next()?.parse().ok()?;
            Some(kibibytes * 1024)
        };
        let open_files = fs::read_dir("/proc/self/fd")
            .ok()
            .map(|files| files.count() as u64);
        let max_files = getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft);
        // A gauge whose value cannot be read is left out.
        let gauges = [
            (
                "process_resident_memory_bytes",
                "Resident memory",
                status_bytes("VmRSS:"),
            ),
            (
                "process_virtual_memory_bytes",
                "Virtual memory",
                status_bytes("VmSize:"),
            ),
            ("process_open_fds", "Open file descriptors", open_files),
            ("os_fd_used", "Open file descriptors", open_files),
            ("os_fd_limit", "Limit on open file descriptors", max_files),
            ("process_max_fds", "Limit on open file descriptors", max_files),
            (
                "process_start_time_seconds",
                "Start time since the Unix epoch",
                Some(self.started_s),
            ),
        ];
        for (name, help, value) in gauges {
            if let Some(value) = value.and_then(|value| i64::try_from(value).ok()) {
                encoder
                    .encode_descriptor(name, help, None, MetricType::Gauge)?
                    .encode_gauge(&value)?;
            }
        }

        let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else {
            return Ok(());
        };
        let seconds = (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6;
        encoder
            .encode_descriptor(
                "process_cpu_seconds",
                "User and system CPU time",
                None,
                MetricType::Counter,
            )?
            .encode_counter::<NoLabelSet, _, u64>(&seconds, None)
    }
}
