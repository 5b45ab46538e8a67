//! Automatic compaction, and the task that reclaims space afterwards. Without them, storage would grow with
//! every write.
//!
//! The leader periodically samples the current revision, and compacts the history that is older than the
//! [`Retention`]. A new leader starts with no samples, so history is kept for at least the retention period,
//! unless Hearth's services need the space.

use std::{collections::VecDeque, time::Duration};

use chainfire_client::wire::etcdserverpb::CompactionRequest;
use chainfire_core::OpError;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::state::error::StorageError;
use crate::{
    config::{Chainfire, CompactionMode},
    node::Node,
    state::record::LogBody,
};

/// How often the current revision is sampled, unless a short retention needs more frequent samples.
const STEP: Duration = Duration::from_secs(300);
const MIN_STEP: Duration = Duration::from_millis(100);
/// How much history an on-demand compaction leaves for paginated lists and lagging watchers.
const SHORTEST_RETENTION: Duration = Duration::from_secs(5);

/// The minimum amount of history that stays readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    Time(Duration),
    Revisions(i64),
}

impl Retention {
    /// Parses the settings as etcd does. Returns `None` if automatic compaction is disabled.
    pub(crate) fn of(config: &Chainfire) -> Result<Option<Retention>, &'static str> {
        let text = config.auto_compaction_retention.trim();
        Ok(match (config.auto_compaction_mode, text.parse::<u32>()) {
            (_, Ok(0)) => None,
            (CompactionMode::Revision, Ok(count)) => Some(Retention::Revisions(count.into())),
            (CompactionMode::Revision, Err(_)) => {
                return Err("in revision mode it must be a number of revisions");
            }
            (CompactionMode::Periodic, Ok(hours)) => {
                Some(Retention::Time(Duration::from_hours(hours.into())))
            }
            (CompactionMode::Periodic, Err(_)) => {
                let time = humantime::parse_duration(text)
                    .map_err(|_| "it must be a number of hours, or a duration such as 30m")?;
                (!time.is_zero()).then_some(Retention::Time(time))
            }
        })
    }

    fn step(self) -> Duration {
        match self {
            Retention::Time(time) => (time / 10).clamp(MIN_STEP, STEP),
            Retention::Revisions(_) => STEP,
        }
    }
}

/// Samples of the store's revision over time, oldest first.
#[derive(Debug, Default)]
struct Notes(VecDeque<(Instant, i64)>);

impl Notes {
    /// Records the current revision. Returns the revision to compact to, if any history is older than
    /// `retention`.
    fn note(&mut self, now: Instant, revision: i64, retention: Retention) -> Option<i64> {
        let retain = match retention {
            Retention::Time(time) => time,
            Retention::Revisions(count) => return Some(revision - count).filter(|old| *old > 0),
        };
        self.0.push_back((now, revision));
        let mut old = None;
        while let Some((at, revision)) = self.0.front().copied()
            && now.duration_since(at) >= retain
        {
            old = Some(revision);
            self.0.pop_front();
        }
        old
    }
}

/// Runs automatic compaction, if it is enabled. Never returns.
pub(crate) async fn run(node: &Node) {
    let Ok(Some(retention)) = Retention::of(&node.config) else {
        return std::future::pending().await;
    };
    tokio::join!(by_retention(node, retention), on_demand(node));
}

/// Compacts early when Hearth's services need space. Tenant quotas do not limit history, so rewriting one
/// record often enough would otherwise fill the store.
///
/// Each compaction restarts slow listings, so it runs only after usage has grown by 5 % of the quota. Above
/// 70 % of the quota it also runs without growth, because deletes may have left space to reclaim. Those
/// attempts back off exponentially while they free nothing.
async fn on_demand(node: &Node) {
    let quota = node.config.quota_bytes;
    // Usage at the last compaction, lowered when space is reclaimed.
    let mut floor = 0;
    let mut pause = Duration::ZERO;
    let mut last = Instant::now();
    loop {
        node.needs_space.notified().await;
        let stored = node.shared.live_bytes();
        if stored + quota / 100 < floor {
            floor = stored;
            pause = Duration::ZERO;
        }
        if stored > floor + quota / 20 || (stored > quota / 10 * 7 && last.elapsed() >= pause) {
            let revision = node.shared.store().revision();
            tokio::time::sleep(SHORTEST_RETENTION).await;
            compact(node, revision).await;
            floor = stored;
            pause = (pause * 2).clamp(SHORTEST_RETENTION, STEP);
            last = Instant::now();
        }
    }
}

/// Periodically compacts the history that is older than `retention`, while this member is the leader.
async fn by_retention(node: &Node, retention: Retention) {
    let mut notes = Notes::default();
    let mut steps = interval(retention.step());
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let now = steps.tick().await;
        if !node.leads() {
            notes = Notes::default();
            continue;
        }
        let newest = node.shared.store().revision();
        if let Some(revision) = notes.note(now, newest, retention) {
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
        let Ok(step) = tokio::task::spawn_blocking(move || shared.reclaimer.step()).await else {
            // The runtime is shutting down.
            return std::future::pending().await;
        };
        if step? {
            tokio::time::sleep(RECLAIM_PAUSE).await;
        } else {
            node.shared.reclaimer.wake.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Retention = Retention::Time(Duration::from_hours(1));

    #[test]
    fn the_retention_is_read_as_etcd_reads_it() {
        let read = |mode, text: &str| {
            Retention::of(&Chainfire {
                auto_compaction_mode: mode,
                auto_compaction_retention: text.to_owned(),
                ..Chainfire::new("one", "test", Vec::new())
            })
        };
        for text in ["1", "1h", "60m", "0h60m0s", "0.5h30m"] {
            assert_eq!(read(CompactionMode::Periodic, text), Ok(Some(HOUR)), "{text}");
        }
        assert_eq!(read(CompactionMode::Periodic, "0s"), Ok(None));
        assert_eq!(read(CompactionMode::Revision, "0"), Ok(None));
        assert!(
            read(CompactionMode::Revision, "1h").is_err() && read(CompactionMode::Periodic, "-1").is_err()
        );
        let thousand = read(CompactionMode::Revision, "1000").unwrap().unwrap();
        let mut notes = Notes::default();
        assert_eq!(notes.note(Instant::now(), 1000, thousand), None);
        assert_eq!(notes.note(Instant::now(), 1500, thousand), Some(500));
        assert_eq!(HOUR.step(), STEP);
    }

    #[test]
    fn history_is_kept_for_the_whole_time_and_no_longer() {
        let mut notes = Notes::default();
        let start = Instant::now();
        for step in 0..12 {
            assert_eq!(
                notes.note(start + STEP * step, i64::from(step) * 10, HOUR),
                None,
                "step {step}"
            );
        }
        assert_eq!(notes.note(start + STEP * 12, 120, HOUR), Some(0));
        assert_eq!(notes.note(start + STEP * 13, 130, HOUR), Some(10));
        // After a stall several samples expire at once, and the newest of them is used.
        assert_eq!(notes.note(start + STEP * 20, 200, HOUR), Some(80));
    }
}
