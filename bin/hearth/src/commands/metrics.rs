//! `hearth metrics`: shows the platform's metrics, which each node's recorder stores in FlareDB.

use anyhow::Result;
use flaredb_client::{Raw, metrics};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::{Env, data_dir};
use crate::cli::Metrics;
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::Row;

/// Width of a sparkline, in characters.
const COLUMNS: usize = 24;
const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

pub(crate) async fn run(env: &Env, command: Metrics) -> Result<()> {
    let layout = Layout::load(&data_dir(&env.global))?;
    let identity = Identity::load(&layout.tls("metrics"))?;
    let raw = Raw::open(&layout.placement_drivers(), Some(identity), metrics::KEYSPACE).await?;
    let names = metrics::names(&raw).await?;
    let Some(metric) = command.name else {
        let known = names.into_iter().map(|(name, meaning)| Known {
            name,
            kind: meaning.kind,
            help: meaning.help,
        });
        return env.out.list(&known.collect::<Vec<_>>());
    };
    let Some(meaning) = names.get(&metric) else {
        return Err(fail(
            ErrorKind::NotFound,
            format!("there are no samples of the metric `{metric}`"),
            "`hearth metrics` lists the available metrics",
        ));
    };
    let now_ms = hearth_service::clock::now_ms();
    let since_ms = now_ms.saturating_sub(command.since.saturating_mul(1_000));
    // A cumulative value says little by itself, so the table shows its rate.
    let grows = matches!(meaning.kind.as_str(), "counter" | "histogram");
    let found = metrics::course(&raw, &metric, since_ms).await?;
    let series = found.into_iter().map(|(labels, samples)| {
        let shown = if grows { rates(&samples) } else { samples.clone() };
        Series {
            course: course(&shown, since_ms, now_ms),
            values: shown.into_iter().map(|(_, value)| value).collect(),
            labels,
            samples,
        }
    });
    env.out.list(&series.collect::<Vec<_>>())
}

#[derive(Debug, Serialize)]
struct Known {
    name: String,
    kind: String,
    help: String,
}

impl Row for Known {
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
    course: String,
}

impl Row for Series {
    const HEADER: &'static [&'static str] = &["now", "min", "max", "trend", "series"];

    fn cells(&self) -> Vec<String> {
        let least = self.values.iter().copied().reduce(f64::min);
        let most = self.values.iter().copied().reduce(f64::max);
        vec![
            number(self.values.last().copied()),
            number(least),
            number(most),
            self.course.clone(),
            self.labels.clone(),
        ]
    }
}

fn number(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value.fract() == 0.0 => format!("{value:.0}"),
        Some(value) => format!("{value:.3}"),
    }
}

/// Returns the per-second rate between consecutive samples. A decrease means that the process restarted and
/// the counter began again at zero.
fn rates(samples: &[(u64, f64)]) -> Vec<(u64, f64)> {
    let pairs = samples.iter().zip(samples.iter().skip(1));
    let rates = pairs.filter(|((before, _), (at, _))| at > before);
    rates
        .map(|((before, from), (at, to))| {
            let grown = if to >= from { to - from } else { *to };
            (*at, grown * 1_000.0 / (at - before) as f64)
        })
        .collect()
}

/// Draws the samples between `since_ms` and `now_ms` as a sparkline. Each column shows the mean of its
/// samples, or is blank if it has none.
pub(super) fn course(samples: &[(u64, f64)], since_ms: u64, now_ms: u64) -> String {
    let mut columns = [(0.0, 0_u32); COLUMNS];
    let span = now_ms.saturating_sub(since_ms).max(1);
    for (at, value) in samples {
        let place = at.saturating_sub(since_ms).saturating_mul(COLUMNS as u64) / span;
        let place = usize::try_from(place).unwrap_or(COLUMNS).min(COLUMNS - 1);
        if let Some((sum, count)) = columns.get_mut(place) {
            *sum += value;
            *count += 1;
        }
    }
    let means = columns.map(|(sum, count)| (count > 0).then(|| sum / f64::from(count)));
    let least = means.iter().flatten().copied().fold(f64::INFINITY, f64::min);
    let most = means.iter().flatten().copied().fold(f64::NEG_INFINITY, f64::max);
    let sign = |mean: Option<f64>| {
        let Some(mean) = mean else { return ' ' };
        let part = if most > least {
            (mean - least) / (most - least)
        } else {
            0.0
        };
        let level = (part * (LEVELS.len() - 1) as f64).round();
        let reached = (0_u32..)
            .zip(LEVELS)
            .take_while(|(index, _)| f64::from(*index) <= level);
        reached.last().map_or(' ', |(_, sign)| sign)
    };
    means.map(sign).iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_grows_is_shown_by_its_rate() {
        let samples = [(0, 10.0), (2_000, 14.0), (3_000, 14.0), (5_000, 6.0)];
        assert_eq!(rates(&samples), [(2_000, 2.0), (3_000, 0.0), (5_000, 3.0)]);
    }

    #[test]
    fn a_course_is_scaled_and_has_gaps() {
        let samples = [(0, 0.0), (500, 7.0), (999, 3.5), (1_000, 3.5)];
        let drawn = course(&samples, 0, 1_000);
        assert_eq!(drawn.chars().count(), COLUMNS);
        assert!(drawn.starts_with("▁ ") && drawn.ends_with('▅'), "{drawn}");
        assert_eq!(drawn.chars().nth(12), Some('█'));
        assert_eq!(course(&[(1, 5.0)], 0, 1_000).trim_end(), "▁");
    }
}
