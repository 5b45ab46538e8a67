//! Automatic compaction, and the task that reclaims space afterwards. Without them, storage would grow with
//! every write.
//!
//! The leader periodically samples the current revision, and compacts the history that is older than the
//! [`Retention`]. A new leader starts with no samples, so history is kept for at least the retention period,
//! unless Hearth's services need the space.

use std::{collections::VecDeque, time::Duration};

use chainfire_client::wire::etcdserverpb::CompactionRequest;
use chainfire_core::OpError;
use hearth_types::Backoff;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::state::error::StorageError;
use crate::{config::Retention, node::Node, state::record::LogBody};

/// How often the current revision is sampled, unless a short retention needs more frequent samples.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(300);
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How much history an on-demand compaction leaves for paginated lists and lagging watchers.
const SHORTEST_RETENTION: Duration = Duration::from_secs(5);

impl Retention {
    fn sample_interval(self) -> Duration {
        match self {
            Retention::Time(time) => (time / 10).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL),
            Retention::Revisions(_) => MAX_SAMPLE_INTERVAL,
        }
    }
}

/// Samples of the store's revision over time, oldest first.
#[derive(Debug, Default)]
struct RevisionSamples(VecDeque<(Instant, i64)>);

impl RevisionSamples {
    /// Records the current revision. Returns the revision to compact to, if any history is older than
    /// `retention`.
    fn record(&mut self, now: Instant, revision: i64, retention: Retention) -> Option<i64> {
        let retention_period = match retention {
            Retention::Time(time) => time,
            Retention::Revisions(count) => {
                // Retention by count needs no samples.
                let compact_to = revision - count;
                return if compact_to > 0 { Some(compact_to) } else { None };
            }
        };
        self.0.push_back((now, revision));
        let mut compact_to = None;
        while let Some((sampled_at, sampled_revision)) = self.0.front().copied()
            && now.duration_since(sampled_at) >= retention_period
        {
            compact_to = Some(sampled_revision);
            self.0.pop_front();
        }
        compact_to
    }
}

/// Runs automatic compaction, if it is enabled. Never returns.
pub(crate) async fn run(node: &Node) {
    let Ok(Some(retention)) = Retention::from_config(&node.config) else {
        return std::future::pending().await;
    };
    tokio::join!(compact_periodically(node, retention), compact_on_demand(node));
}

/// Compacts early when Hearth's services need space. A tenant's quota counts only current records, not their
/// history. A tenant could therefore fill the store by rewriting one record often enough.
///
/// A compaction forces slow paginated listings to start over, so it should be rare. It runs in two cases:
///
/// - Usage has grown by 5 % of the quota since the last compaction.
/// - Usage is above 70 % of the quota, where deletes may have left space to reclaim. These attempts back off
///   exponentially while they free nothing.
async fn compact_on_demand(node: &Node) {
    let quota = node.config.quota_bytes;
    // The usage from which growth is measured: that at the last compaction, or a lower usage seen since.
    let mut baseline_bytes = 0;
    let mut backoff = Backoff::new(SHORTEST_RETENTION, MAX_SAMPLE_INTERVAL);
    let mut retry_delay = Duration::ZERO;
    let mut last_compaction = Instant::now();
    loop {
        // A service's write sends this notification when more than half of the quota is used.
        node.needs_space.notified().await;
        let used_bytes = node.shared.live_bytes();
        // Usage has fallen by more than 1 % of the quota, so compacting pays off again.
        let has_shrunk = used_bytes + quota / 100 < baseline_bytes;
        if has_shrunk {
            baseline_bytes = used_bytes;
            backoff.reset();
            retry_delay = Duration::ZERO;
        }

        let has_grown = used_bytes > baseline_bytes + quota / 20;
        let is_nearly_full = used_bytes > quota / 10 * 7;
        let is_retry_due = last_compaction.elapsed() >= retry_delay;
        if has_grown || (is_nearly_full && is_retry_due) {
            let revision = node.shared.store().revision();
            // Give readers of older revisions time to finish.
            tokio::time::sleep(SHORTEST_RETENTION).await;
            compact(node, revision).await;
            baseline_bytes = used_bytes;
            retry_delay = backoff.next_delay();
            last_compaction = Instant::now();
        }
    }
}

/// Periodically compacts the history that is older than `retention`, while this member is the leader.
async fn compact_periodically(node: &Node, retention: Retention) {
    let mut samples = RevisionSamples::default();
    let mut ticker = interval(retention.sample_interval());
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let now = ticker.tick().await;
        if !node.is_leader() {
            samples = RevisionSamples::default();
            continue;
        }
        let current_revision = node.shared.store().revision();
        if let Some(revision) = samples.record(now, current_revision, retention) {
            compact(node, revision).await;
        }
    }
}

async fn compact(node: &Node, revision: i64) {
    if revision > node.shared.store().compacted() {
        let command = LogBody::Compact(CompactionRequest {
            revision,
            physical: false,
        });
        match node.propose(command).await {
            Ok(_) => tracing::info!(revision, "compacted old history"),
            // A concurrent compaction has already gone at least this far.
            Err(OpError::Compacted) => {}
            Err(error) => tracing::warn!(%error, revision, "automatic compaction failed; will retry"),
        }
    }
}

/// Pause between reclamation steps, which gives writes priority.
const RECLAIM_PAUSE: Duration = Duration::from_millis(1);

/// Reclaims the space of compacted history as it becomes available. Returns only on an error.
pub(crate) async fn reclaim(node: &Node) -> Result<(), StorageError> {
    loop {
        let shared = node.shared.clone();
        // A step reads from disk, so it runs on a blocking thread.
        let Ok(step_result) = tokio::task::spawn_blocking(move || shared.reclaimer.step()).await else {
            // The runtime is shutting down.
            return std::future::pending().await;
        };
        let has_more = step_result?;
        if has_more {
            tokio::time::sleep(RECLAIM_PAUSE).await;
        } else {
            node.shared.reclaimer.wake.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Chainfire, CompactionMode};

    const KEEP_ONE_HOUR: Retention = Retention::Time(Duration::from_hours(1));

    #[test]
    fn retention_is_parsed_as_in_etcd() {
        let parse = |mode, text: &str| {
            Retention::from_config(&Chainfire {
                auto_compaction_mode: mode,
                auto_compaction_retention: text.to_owned(),
                ..Chainfire::new("one", "test", Vec::new())
            })
        };
        for text in ["1", "1h", "60m", "0h60m0s", "0.5h30m"] {
            assert_eq!(
                parse(CompactionMode::Periodic, text),
                Ok(Some(KEEP_ONE_HOUR)),
                "{text}"
            );
        }
        assert_eq!(parse(CompactionMode::Periodic, "0s"), Ok(None));
        assert_eq!(parse(CompactionMode::Revision, "0"), Ok(None));
        assert!(parse(CompactionMode::Revision, "1h").is_err());
        assert!(parse(CompactionMode::Periodic, "-1").is_err());

        let keep_1000_revisions = parse(CompactionMode::Revision, "1000").unwrap().unwrap();
        let mut samples = RevisionSamples::default();
        assert_eq!(samples.record(Instant::now(), 1000, keep_1000_revisions), None);
        assert_eq!(
            samples.record(Instant::now(), 1500, keep_1000_revisions),
            Some(500)
        );
        assert_eq!(KEEP_ONE_HOUR.sample_interval(), MAX_SAMPLE_INTERVAL);
    }

    #[test]
    fn history_is_kept_for_exactly_the_retention_period() {
        let mut samples = RevisionSamples::default();
        let start = Instant::now();
        // Twelve samples make one hour, and the revision grows by 10 with each.
        let mut record_sample = |step: u32| {
            let sampled_at = start + MAX_SAMPLE_INTERVAL * step;
            samples.record(sampled_at, i64::from(step) * 10, KEEP_ONE_HOUR)
        };
        for step in 0..12 {
            assert_eq!(record_sample(step), None, "step {step}");
        }
        assert_eq!(record_sample(12), Some(0));
        assert_eq!(record_sample(13), Some(10));
        // After a stall several samples expire at once. The newest of them, that of step 8, is used.
        assert_eq!(record_sample(20), Some(80));
    }
}
