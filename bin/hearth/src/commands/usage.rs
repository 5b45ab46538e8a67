//! Formats the current use of a VM or node.

use hearth_text::format::{fractional_size, rounded_size};
use plasmavmc_client::current_usage::CurrentUsage;

/// Formats the share of its CPUs that is in use.
pub(super) fn cpu_cell(usage: Option<&CurrentUsage>) -> String {
    let percent = usage.and_then(|usage| usage.cpu_percent);
    percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent:.0}%"))
}

pub(super) fn memory_cell(usage: Option<&CurrentUsage>) -> String {
    let used = usage.and_then(|usage| usage.memory_used_bytes);
    used.map_or_else(|| "-".to_owned(), rounded_size)
}

pub(super) fn rate_cell(bytes_per_s: Option<f64>) -> String {
    bytes_per_s.map_or_else(|| "-".to_owned(), |rate| format!("{}/s", fractional_size(rate)))
}

/// Returns the rows of a detail view. What was not measured has an empty value.
pub(super) fn rows(usage: Option<&CurrentUsage>) -> Vec<(&'static str, String)> {
    let Some(usage) = usage else { return vec![] };
    let cpu = usage
        .cpus_used
        .map(|cpus| format!("{} ({cpus:.2} CPUs)", cpu_cell(Some(usage))));
    let memory = usage.memory_used_bytes.map(|used| match usage.host_memory_bytes {
        Some(cost) => format!("{} ({} on the host)", rounded_size(used), rounded_size(cost)),
        None => rounded_size(used),
    });
    let disk = usage.disk_read_bytes_per_s.map(|read| {
        format!(
            "{} read, {} written",
            rate_cell(Some(read)),
            rate_cell(usage.disk_written_bytes_per_s)
        )
    });
    let network = usage.network_receive_bytes_per_s.map(|received| {
        format!(
            "{} received, {} sent",
            rate_cell(Some(received)),
            rate_cell(usage.network_transmit_bytes_per_s)
        )
    });
    vec![
        ("cpu use", cpu.unwrap_or_default()),
        ("memory use", memory.unwrap_or_default()),
        ("disk use", disk.unwrap_or_default()),
        ("network use", network.unwrap_or_default()),
    ]
}
