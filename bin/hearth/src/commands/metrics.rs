//! `hearth metrics`: shows the platform's metrics, which each node's recorder stores in FlareDB.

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
            "`hearth metrics` lists the available metrics",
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
    // Sum and count the samples of each column.
    let mut columns = [(0.0, 0_u32); SPARKLINE_COLUMNS];
    let span = now_ms.saturating_sub(since_ms).max(1);
    for (time_ms, value) in samples {
        let column = time_ms
            .saturating_sub(since_ms)
            .saturating_mul(SPARKLINE_COLUMNS as u64)
            / span;
        let column = usize::try_from(column)
            .unwrap_or(SPARKLINE_COLUMNS)
            .min(SPARKLINE_COLUMNS - 1);
        if let Some((sum, count)) = columns.get_mut(column) {
            *sum += value;
            *count += 1;
        }
    }

    // Scale the means so that the lowest gets the first symbol and the highest the last.
    let means = columns.map(|(sum, count)| (count > 0).then(|| sum / f64::from(count)));
    let min = means.iter().flatten().copied().fold(f64::INFINITY, f64::min);
    let max = means.iter().flatten().copied().fold(f64::NEG_INFINITY, f64::max);
    let symbol = |mean: Option<f64>| {
        let Some(mean) = mean else { return ' ' };
        let fraction = if max > min {
            (mean - min) / (max - min)
        } else {
            0.0
        };
        // The symbol is the last one whose index does not exceed the level.
        let level = (fraction * (SPARKLINE_LEVELS.len() - 1) as f64).round();
        let symbols_up_to_level = (0_u32..)
            .zip(SPARKLINE_LEVELS)
            .take_while(|(index, _)| f64::from(*index) <= level);
        symbols_up_to_level.last().map_or(' ', |(_, symbol)| symbol)
    };
    means.map(symbol).iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_per_second_and_handle_counter_resets() {
        let samples = [(0, 10.0), (2_000, 14.0), (3_000, 14.0), (5_000, 6.0)];
        assert_eq!(rates(&samples), [(2_000, 2.0), (3_000, 0.0), (5_000, 3.0)]);
    }

    #[test]
    fn a_sparkline_is_scaled_and_has_gaps() {
        let samples = [(0, 0.0), (500, 7.0), (999, 3.5), (1_000, 3.5)];
        let line = sparkline(&samples, 0, 1_000);
        assert_eq!(line.chars().count(), SPARKLINE_COLUMNS);
        assert!(line.starts_with("▁ "), "{line}");
        assert!(line.ends_with('▅'), "{line}");
        assert_eq!(line.chars().nth(12), Some('█'));
        assert_eq!(sparkline(&[(1, 5.0)], 0, 1_000).trim_end(), "▁");
    }
}
