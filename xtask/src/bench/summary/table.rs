//! The summary table, and the regression check against the table in docs/benchmarks.md.

use std::fmt;

use crate::bench::measurement::median;

/// Data size multiplier for the rows that show how time and memory scale. Those rows are measured once.
pub(in crate::bench) const SCALE_FACTOR: usize = 10;

/// A ratio below this fraction of the documented ratio is a regression.
const REGRESSION_THRESHOLD: f64 = 0.75;
/// Index of the ratio among a row's cells.
const RATIO_CELL: usize = 3;

/// The product that a sample was measured on.
#[derive(Clone, Copy, Debug)]
pub(in crate::bench) enum Side {
    Hearth,
    /// The product that Hearth is compared with, such as etcd.
    Peer,
}

/// One round's result.
#[derive(Clone, Copy, Debug)]
pub(in crate::bench) struct Sample {
    value: f64,
    p99_ms: Option<f64>,
    higher_is_better: bool,
}

impl Sample {
    /// A throughput, per second or per CPU-second. Higher is better.
    pub(in crate::bench) const fn rate(value: f64, p99_ms: Option<f64>) -> Self {
        Self {
            value,
            p99_ms,
            higher_is_better: true,
        }
    }

    /// A time or an amount of memory. Lower is better.
    pub(in crate::bench) const fn cost(value: f64) -> Self {
        Self {
            value,
            p99_ms: None,
            higher_is_better: false,
        }
    }
}

#[derive(Debug, Default)]
struct Row {
    name: String,
    hearth: Vec<Sample>,
    peer: Vec<Sample>,
}

impl Row {
    /// Returns the ratio of each round. A ratio above 1 means that Hearth is better.
    fn ratios(&self) -> Vec<f64> {
        let ratio = |(hearth, peer): (&Sample, &Sample)| {
            if hearth.higher_is_better {
                hearth.value / peer.value
            } else {
                peer.value / hearth.value
            }
        };
        self.hearth.iter().zip(&self.peer).map(ratio).collect()
    }

    /// Returns a message if the row's ratio is too far below the one in `document`, or is missing there.
    fn regression(&self, document: &str) -> Option<String> {
        let ratios = self.ratios();
        if ratios.len() < 2 {
            return None;
        }
        let name = &self.name;
        let ratio = median(&ratios, |ratio| *ratio);
        let Some(documented) = documented_ratio(document, name) else {
            return Some(format!(
                "`{name}` has no ratio in docs/benchmarks.md; add its row"
            ));
        };
        if ratio >= REGRESSION_THRESHOLD * documented {
            return None;
        }
        Some(format!(
            "`{name}`: the ratio is {ratio:.2}, and documented is {documented}"
        ))
    }
}

/// Finds the row `name` in a Markdown table, and returns its ratio.
fn documented_ratio(document: &str, name: &str) -> Option<f64> {
    let row_start = format!("| {name} |");
    let line = document.lines().find(|line| line.starts_with(&row_start))?;
    // The line starts with `|`, so the first piece is empty.
    let cell = line.split('|').nth(1 + RATIO_CELL)?;
    cell.trim().parse().ok()
}

/// Formats a value with three significant digits, or as an integer if it has more.
fn format_number(value: f64) -> String {
    let decimals = match value {
        ..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}

fn format_cell(samples: &[Sample]) -> String {
    let Some(first) = samples.first() else {
        return "-".to_owned();
    };
    let value = format_number(median(samples, |sample| sample.value));
    match first.p99_ms {
        Some(_) => {
            let p99 = median(samples, |sample| sample.p99_ms.unwrap_or(f64::NAN));
            format!("{value} (p99 {} ms)", format_number(p99))
        }
        None => value,
    }
}

fn format_spread(values: &[f64]) -> String {
    if values.len() < 2 {
        return "one round".to_owned();
    }
    let min = values.iter().copied().fold(f64::INFINITY, f64::min);
    let max = values.iter().copied().fold(0.0, f64::max);
    format!("{} to {}", format_number(min), format_number(max))
}

/// The rows, in the order in which they were first added.
#[derive(Debug, Default)]
pub(in crate::bench) struct Table(Vec<Row>);

impl Table {
    /// Adds one round's sample for Hearth or for the peer.
    pub(in crate::bench) fn add(&mut self, name: &str, side: Side, sample: Sample) {
        let index = match self.0.iter().position(|row| row.name == name) {
            Some(index) => index,
            None => {
                self.0.push(Row {
                    name: name.to_owned(),
                    ..Row::default()
                });
                self.0.len() - 1
            }
        };
        let row = &mut self.0[index];
        match side {
            Side::Hearth => row.hearth.push(sample),
            Side::Peer => row.peer.push(sample),
        }
    }

    /// Returns a message for each row whose ratio is more than a quarter below its ratio in `document`, or
    /// that is missing there. Rows without a peer are skipped because they depend on the host, and rows with
    /// one round because they are too noisy.
    pub(super) fn regressions(&self, document: &str) -> Vec<String> {
        self.0.iter().filter_map(|row| row.regression(document)).collect()
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "| measurement | Hearth | peer | ratio | spread |\n|---|---|---|---|---|"
        )?;
        for row in &self.0 {
            let ratios = row.ratios();
            // A row without a peer has no ratios, so its spread is that of Hearth's values.
            let (ratio, spread) = if ratios.is_empty() {
                let values: Vec<f64> = row.hearth.iter().map(|sample| sample.value).collect();
                ("-".to_owned(), format_spread(&values))
            } else {
                (
                    format_number(median(&ratios, |ratio| *ratio)),
                    format_spread(&ratios),
                )
            };
            let name = &row.name;
            let hearth = format_cell(&row.hearth);
            let peer = format_cell(&row.peer);
            writeln!(out, "| {name} | {hearth} | {peer} | {ratio} | {spread} |")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns three rounds with Hearth's given figures against a peer that scores 100. `idle` has no peer.
    fn table(puts: f64, memory: f64) -> Table {
        let mut table = Table::default();
        for noise in [0.1, 1.0, 1.5] {
            table.add("put", Side::Hearth, Sample::rate(puts * noise, Some(2.0)));
            table.add("put", Side::Peer, Sample::rate(100.0, Some(30.0)));
            table.add("memory", Side::Hearth, Sample::cost(memory));
            table.add("memory", Side::Peer, Sample::cost(100.0));
            table.add("idle", Side::Hearth, Sample::cost(memory));
        }
        table
    }

    #[test]
    fn rows_have_the_median_ratio_and_its_spread() {
        let text = table(400.0, 50.0).to_string();
        assert!(
            text.contains("| put | 400 (p99 2.00 ms) | 100 (p99 30.0 ms) | 4.00 | 0.40 to 6.00 |"),
            "{text}"
        );
        assert!(text.contains("| memory | 50.0 | 100 | 2.00 |"), "{text}");
    }

    #[test]
    fn ratio_more_than_a_quarter_lower_is_a_regression() {
        // The documented ratios are 4 for `put` and 2 for `memory`, so the limits are 3 and 1.5.
        let documented = table(400.0, 50.0).to_string();
        assert_eq!(table(300.0, 66.0).regressions(&documented), [""; 0]);
        assert_eq!(table(299.0, 50.0).regressions(&documented).len(), 1);
        assert_eq!(table(400.0, 67.0).regressions(&documented).len(), 1);
        // Both rows that have a peer are missing from this document.
        assert_eq!(table(400.0, 50.0).regressions("no table").len(), 2);
    }
}
