//! The output of `hearth vm metrics` and `hearth node metrics`.

use anyhow::Result;
use hearth_text::format::fractional_size;
use plasmavmc_client::metrics::{MetricHistory, MetricPoint};

use super::env::Env;
use super::metrics::sparkline;
use crate::output::{Format, note, print, table};

/// A table row's label, the function that extracts its value from a point, and the function that formats the
/// value.
type Series = (&'static str, fn(&MetricPoint) -> Option<f64>, fn(f64) -> String);

const SERIES: [Series; 9] = [
    (
        "cpu",
        |point| Some(point.cpus_used? / point.cpus?),
        format_percent,
    ),
    ("memory", |point| point.memory_used_bytes, fractional_size),
    (
        "disk read",
        |point| point.disk_read_bytes_per_s,
        format_throughput,
    ),
    (
        "disk write",
        |point| point.disk_written_bytes_per_s,
        format_throughput,
    ),
    ("disk reads", |point| point.disk_reads_per_s, format_rate),
    ("disk writes", |point| point.disk_writes_per_s, format_rate),
    (
        "network receive",
        |point| point.network_receive_bytes_per_s,
        format_throughput,
    ),
    (
        "network transmit",
        |point| point.network_transmit_bytes_per_s,
        format_throughput,
    ),
    ("storage", |point| point.storage_used_bytes, fractional_size),
];

fn format_percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

fn format_rate(per_s: f64) -> String {
    format!("{per_s:.1}/s")
}

fn format_throughput(bytes_per_s: f64) -> String {
    fractional_size(bytes_per_s) + "/s"
}

pub(super) fn show(env: &Env, history: &MetricHistory, since_s: u64) -> Result<()> {
    if env.out.format != Format::Table {
        return env.out.show(history, &[]);
    }
    if history.points.is_empty() {
        note("there are no samples in this period; one is taken every 10 seconds");
        return Ok(());
    }
    let now_ms = hearth_service::clock::now_ms();
    let since_ms = now_ms.saturating_sub(since_s.saturating_mul(1000));
    let rows = SERIES.into_iter().filter_map(|(name, value, format)| {
        let points = history.points.iter();
        let samples = Vec::from_iter(
            points.filter_map(|point| Some((point.time_s.saturating_mul(1000), value(point)?))),
        );
        let values = || samples.iter().map(|(_, value)| *value);
        Some(vec![
            name.to_owned(),
            format(values().next_back()?),
            format(values().sum::<f64>() / samples.len() as f64),
            format(values().reduce(f64::max)?),
            sparkline(&samples, since_ms, now_ms),
        ])
    });
    print(&table(&["metric", "last", "average", "max", "trend"], rows))
}
