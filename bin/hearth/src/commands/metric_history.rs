//! The output of `hearth vm metrics` and `hearth node metrics`.

use anyhow::Result;
use hearth_text::format::fractional_size;
use plasmavmc_client::metrics::{MetricHistory, MetricPoint};

use super::env::Env;
use super::metrics::sparkline;
use crate::output::{Format, note, print, table};

/// One row of the table.
struct Series {
    name: &'static str,
    value: fn(&MetricPoint) -> Option<f64>,
    format: fn(f64) -> String,
}

const SERIES: [Series; 9] = [
    Series {
        name: "cpu",
        value: |point| Some(point.cpus_used? / point.cpus?),
        format: format_percent,
    },
    Series {
        name: "memory",
        value: |point| point.memory_used_bytes,
        format: fractional_size,
    },
    Series {
        name: "disk read",
        value: |point| point.disk_read_bytes_per_s,
        format: format_throughput,
    },
    Series {
        name: "disk write",
        value: |point| point.disk_written_bytes_per_s,
        format: format_throughput,
    },
    Series {
        name: "disk reads",
        value: |point| point.disk_reads_per_s,
        format: format_rate,
    },
    Series {
        name: "disk writes",
        value: |point| point.disk_writes_per_s,
        format: format_rate,
    },
    Series {
        name: "network receive",
        value: |point| point.network_receive_bytes_per_s,
        format: format_throughput,
    },
    Series {
        name: "network transmit",
        value: |point| point.network_transmit_bytes_per_s,
        format: format_throughput,
    },
    Series {
        name: "storage",
        value: |point| point.storage_used_bytes,
        format: fractional_size,
    },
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

/// Returns the table row of `series`, or `None` if the series has no samples.
fn series_row(series: &Series, history: &MetricHistory, since_ms: u64, now_ms: u64) -> Option<Vec<String>> {
    let mut samples = Vec::new();
    for point in &history.points {
        if let Some(value) = (series.value)(point) {
            let time_ms = point.time_s.saturating_mul(1000);
            samples.push((time_ms, value));
        }
    }
    let values: Vec<f64> = samples.iter().map(|(_, value)| *value).collect();
    let last = *values.last()?;
    let average = values.iter().sum::<f64>() / values.len() as f64;
    let max = values.iter().copied().reduce(f64::max)?;
    Some(vec![
        series.name.to_owned(),
        (series.format)(last),
        (series.format)(average),
        (series.format)(max),
        sparkline(&samples, since_ms, now_ms),
    ])
}

/// Prints a summary of each metric. `history` covers the last `period_s` seconds.
pub(super) fn show(env: &Env, history: &MetricHistory, period_s: u64) -> Result<()> {
    if env.out.format != Format::Table {
        return env.out.show(history, &[]);
    }
    if history.points.is_empty() {
        note("there are no samples in this period; one is taken every 10 seconds");
        return Ok(());
    }
    let now_ms = hearth_service::clock::now_ms();
    let since_ms = now_ms.saturating_sub(period_s.saturating_mul(1000));
    let rows = SERIES
        .into_iter()
        .filter_map(|series| series_row(&series, history, since_ms, now_ms));
    print(&table(&["metric", "last", "average", "max", "trend"], rows))
}
