//! Enforces the size limit of stored metrics. Every block period gets an equal share of the limit, and a
//! series is admitted to a block only if all its samples will fit.
//!
//! A block holds one metric's samples for a period of [`BLOCK_MS`].

use std::collections::HashSet;

use flaredb_client::metrics::BLOCK_MS;

/// Size of one stored value or sample time.
const SAMPLE_BYTES: u64 = 8;
/// Encoding overhead of one series, or of one metric's key.
const OVERHEAD_BYTES: u64 = 32;

/// Tracks how much of the current block period's share remains.
#[derive(Debug)]
pub(crate) struct Budget {
    /// One block period's share of the size limit.
    block_bytes: u64,
    samples_per_block: u64,
    remaining_bytes: u64,
    /// The metrics and series admitted in the current block period. A metric is listed by its name, and a
    /// series as `METRIC{LABELS`. The brace keeps the two apart.
    admitted: HashSet<String>,
}

impl Budget {
    /// `keep_s` is the retention time, and `sample_interval_s` the time between two samples.
    pub(crate) fn new(max_bytes: u64, keep_s: u64, sample_interval_s: u64) -> Self {
        // A block lives for `keep_s` after its last write. Add one period for the block that is being filled,
        // and one for rounding.
        let stored_periods = keep_s.saturating_mul(1000) / BLOCK_MS + 2;
        let block_bytes = max_bytes / stored_periods;
        Self {
            block_bytes,
            samples_per_block: BLOCK_MS / sample_interval_s.saturating_mul(1000) + 1,
            remaining_bytes: block_bytes,
            admitted: HashSet::new(),
        }
    }

    pub(crate) fn start_block(&mut self) {
        self.remaining_bytes = self.block_bytes;
        self.admitted.clear();
    }

    /// Returns whether this series may be stored in the current block. The first call for a series reserves
    /// its space.
    pub(crate) fn admit(&mut self, metric: &str, labels: &str) -> bool {
        let series = format!("{metric}{{{labels}");
        if self.admitted.contains(&series) {
            return true;
        }
        let cost = |text: &str| text.len() as u64 + OVERHEAD_BYTES + self.samples_per_block * SAMPLE_BYTES;
        // A metric's first series also pays for the block's key and the shared sample times.
        let metric_cost = if self.admitted.contains(metric) {
            0
        } else {
            cost(metric)
        };
        let Some(remaining) = self.remaining_bytes.checked_sub(cost(labels) + metric_cost) else {
            return false;
        };
        self.remaining_bytes = remaining;
        self.admitted.extend([series, metric.to_owned()]);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flaredb_client::metrics::Block;

    use super::*;

    #[test]
    fn the_blocks_of_the_retention_period_stay_within_the_limit() {
        let max_bytes = 16 << 20;
        let keep_s = 86_400;
        let mut budget = Budget::new(max_bytes, keep_s, 30);

        // Offer 200 metrics with 10 series each, more than fit, for one block period.
        let mut blocks: BTreeMap<String, Block> = BTreeMap::new();
        for at_ms in (0..BLOCK_MS).step_by(30_000) {
            for number in 0..2000 {
                let metric = format!("metric_{}", number / 10);
                let labels = format!("process=\"p\",n=\"{number}\"");
                if budget.admit(&metric, &labels) {
                    blocks
                        .entry(metric)
                        .or_default()
                        .add(1_800_000_000_000 + at_ms, &labels, 1.0);
                }
            }
        }

        // If every stored period is as large as this one, they use most of the limit but no more.
        let pairs = blocks
            .iter()
            .map(|(metric, block)| block.pair(metric, 0, "metrics-node01"));
        let block_bytes: usize = pairs.map(|pair| pair.key.len() + pair.value.len()).sum();
        let stored = block_bytes as u64 * (keep_s * 1000 / BLOCK_MS + 2);
        assert!((max_bytes / 2..=max_bytes).contains(&stored), "{stored}");

        // The last series did not fit, but is admitted once the next block period starts.
        let rejected_labels = "process=\"p\",n=\"1999\"";
        assert!(!budget.admit("metric_199", rejected_labels));
        budget.start_block();
        assert!(budget.admit("metric_199", rejected_labels));
    }
}
