//! `hearth cluster metrics`: shows the platform's metrics, which each node's recorder stores in FlareDB.

use anyhow::Result;
use flaredb_client::{Raw, metrics};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::env::{Env, data_dir};
use crate::cli::monitoring::Metrics;
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::Row;

/// Width of a sparkline, in characters.
const SPARKLINE_COLUMNS: usize = 24;
const SPARKLINE_LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

pub(super) async fn run(env: &Env, command: Metrics) -> Result<()> {
    let layout = Layout::load(&data_dir(&env.global))?;
    let identity = Identity::load(&layout.tls("metrics"))?;
    let keyspace = Raw::open(&layout.placement_drivers(), Some(identity), metrics::KEYSPACE).await?;
    let metadata_by_name = metrics::read_metadata(&keyspace).await?;

    // Without a metric's name, the command lists the metrics.
    let Some(metric) = command.name else {
        let rows = metadata_by_name.into_iter().map(|(name, metadata)| MetricInfo {
            name,
            kind: metadata.kind,
            help: metadata.help,
        });
        return env.out.list(&rows.collect::<Vec<_>>());
    };
    let Some(metadata) = metadata_by_name.get(&metric) else {
        return Err(fail(
            ErrorKind::NotFound,
            format!("there are no samples of the metric `{metric}`"),
            "`hearth cluster metrics` lists the available metrics",
        ));
    };
    let now_ms = hearth_service::clock::now_ms();
    let since_ms = now_ms.saturating_sub(command.since.saturating_mul(1_000));

    // A cumulative value says little by itself, so the table shows its rate.
    let is_cumulative = matches!(metadata.kind.as_str(), "counter" | "histogram");
    let samples_by_labels = metrics::read_samples(&keyspace, &metric, since_ms).await?;
    let series = samples_by_labels.into_iter().map(|(labels, samples)| {
        let points = if is_cumulative {
            rates(&samples)
        } else {
            samples.clone()
        };
        Series {
            sparkline: sparkline(&points, since_ms, now_ms),
            values: points.into_iter().map(|(_, value)| value).collect(),
            labels,
            samples,
        }
    });
    env.out.list(&series.collect::<Vec<_>>())
}

#[derive(Debug, Serialize)]
struct MetricInfo {
    name: String,
    kind: String,
    help: String,
}

impl Row for MetricInfo {
    const HEADER: &'static [&'static str] = &["metric", "kind", "description"];

    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), self.kind.clone(), self.help.clone()]
    }
}

#[derive(Debug, Serialize)]
struct Series {
    labels: String,
    /// The recorded samples: Unix time in milliseconds, and the raw value.
    samples: Vec<(u64, f64)>,
    /// The values for the table: rates for cumulative metrics, otherwise the raw values.
    #[serde(skip)]
    values: Vec<f64>,
    #[serde(skip)]
    sparkline: String,
}

impl Row for Series {
    const HEADER: &'static [&'static str] = &["now", "min", "max", "trend", "series"];

    fn cells(&self) -> Vec<String> {
        let min = self.values.iter().copied().reduce(f64::min);
        let max = self.values.iter().copied().reduce(f64::max);
        vec![
            format_value(self.values.last().copied()),
            format_value(min),
            format_value(max),
            self.sparkline.clone(),
            self.labels.clone(),
        ]
    }
}

fn format_value(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value.fract() == 0.0 => format!("{value:.0}"),
        Some(value) => format!("{value:.3}"),
    }
}

/// Returns the per-second rate between consecutive samples. A decrease means that the process restarted and
/// the counter began again at zero.
fn rates(samples: &[(u64, f64)]) -> Vec<(u64, f64)> {
    let mut rates = vec![];
    for (&(previous_ms, previous), &(time_ms, value)) in samples.iter().zip(samples.iter().skip(1)) {
        if time_ms > previous_ms {
            let increase = if value >= previous {
                value - previous
            } else {
                value
            };
            rates.push((time_ms, increase * 1_000.0 / (time_ms - previous_ms) as f64));
        }
    }
    rates
}

/// Draws the samples between `since_ms` and `now_ms` as a sparkline. Each column shows the mean of its
/// samples, or is blank if it has none.
pub(super) fn sparkline(samples: &[(u64, f64)], since_ms: u64, now_ms: u64) -> String {
    let means = column_means(samples, since_ms, now_ms);
    let min = means.iter().flatten().copied().fold(f64::INFINITY, f64::min);
    let max = means.iter().flatten().copied().fold(f64::NEG_INFINITY, f64::max);
    means
        .iter()
        .map(|mean| match mean {
            Some(mean) => symbol_for(*mean, min, max),
            None => ' ',
        })
        .collect()
}

#[derive(Clone, Copy, Default)]
struct Column {
    sum: f64,
    sample_count: u32,
}

impl Column {
    fn mean(self) -> Option<f64> {
        if self.sample_count == 0 {
            return None;
        }
        Some(self.sum / f64::from(self.sample_count))
    }
}

/// Divides the time from `since_ms` to `now_ms` into equal columns, and returns the mean of each.
fn column_means(samples: &[(u64, f64)], since_ms: u64, now_ms: u64) -> [Option<f64>; SPARKLINE_COLUMNS] {
    let mut columns = [Column::default(); SPARKLINE_COLUMNS];
    let last_index = SPARKLINE_COLUMNS - 1;
    let span_ms = now_ms.saturating_sub(since_ms).max(1);
    for &(time_ms, value) in samples {
        let offset_ms = time_ms.saturating_sub(since_ms);
        let index = offset_ms.saturating_mul(SPARKLINE_COLUMNS as u64) / span_ms;
        // A sample from `now_ms` or later belongs to the last column.
        let index = usize::try_from(index).unwrap_or(last_index).min(last_index);
        columns[index].sum += value;
        columns[index].sample_count += 1;
    }
    columns.map(Column::mean)
}

/// Returns the bar for `value`, on a scale where `min` has the lowest bar and `max` the highest.
fn symbol_for(value: f64, min: f64, max: f64) -> char {
    let fraction = if max > min {
        (value - min) / (max - min)
    } else {
        0.0
    };
    if fraction.is_nan() {
        return ' ';
    }
    let top_level = SPARKLINE_LEVELS.len() - 1;
    let level = (fraction * top_level as f64).round() as usize;
    SPARKLINE_LEVELS[level.min(top_level)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_per_second_and_handle_counter_resets() {
        // The counter rises by 4 in 2 s, stands still, and then restarts and reaches 6 in 2 s.
        let samples = [(0, 10.0), (2_000, 14.0), (3_000, 14.0), (5_000, 6.0)];
        assert_eq!(rates(&samples), [(2_000, 2.0), (3_000, 0.0), (5_000, 3.0)]);
    }

    #[test]
    fn a_sparkline_is_scaled_and_has_gaps() {
        // The minimum is at the start, the maximum in the middle, and a value halfway between at the end.
        let samples = [(0, 0.0), (500, 7.0), (999, 3.5), (1_000, 3.5)];
        let line = sparkline(&samples, 0, 1_000);
        assert_eq!(line.chars().count(), SPARKLINE_COLUMNS);
        assert!(line.starts_with("▁ "), "{line}");
        assert!(line.ends_with('▅'), "{line}");
        assert_eq!(line.chars().nth(SPARKLINE_COLUMNS / 2), Some('█'));

        // A single sample has no range to scale to, and gets the lowest bar.
        assert_eq!(sparkline(&[(1, 5.0)], 0, 1_000).trim_end(), "▁");
    }
}
