//! The node's one scrub job. It reads one copy at a time, in short steps with long pauses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hearth_scrub::{DutyCycle, is_due, poll_interval};
use hearth_service::tasks::chain;
use plasmavmc_client::integrity::CopyId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::ledger::{LedgerEntry, ScrubPosition};
use super::progress::{Outcome, Progress};
use super::survey::StoredCopy;
use super::{disk, image};
use crate::node::Node;
use crate::storage::replica_scrub::SliceResult;

/// How soon a damaged copy is read again, also if scrubs are turned off. Only that can end its damage.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Scrubs the copies that are due after each survey.
pub(super) async fn repeat(node: &Arc<Node>, mut on_survey: watch::Receiver<Vec<StoredCopy>>) {
    // When each postponed scrub is tried again.
    let mut retries = BTreeMap::<CopyId, Instant>::new();
    while on_survey.changed().await.is_ok() {
        let copies = on_survey.borrow_and_update().clone();
        retries.retain(|_, retry_at| *retry_at > Instant::now());
        for copy in copies {
            let interval = node.integrity.scrub_interval();
            let entry = node.integrity.entry(&copy.id);
            if retries.contains_key(&copy.id) || !needs_scrub(&copy, entry.as_ref(), interval) {
                continue;
            }
            if !scrub(node, &copy).await {
                retries.insert(copy.id, Instant::now() + recheck_interval(interval));
            }
        }
    }
}

fn recheck_interval(scrub_interval: Option<Duration>) -> Duration {
    scrub_interval.map_or(RECHECK_INTERVAL, |interval| {
        poll_interval(interval).min(RECHECK_INTERVAL)
    })
}

/// Returns when the copy was created, or 0 if its file system does not say. The files of a disk are replaced by
/// each snapshot, so the age of their directory counts.
fn created_at_ms(copy: &StoredCopy) -> i64 {
    let path = match copy.id {
        CopyId::Image(_) => &copy.path,
        _ => copy.path.parent().unwrap_or(&copy.path),
    };
    let created = path.metadata().and_then(|metadata| metadata.created());
    let since_epoch = created.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since_epoch.map_or(0, |time| i64::try_from(time.as_millis()).unwrap_or(0))
}

fn needs_scrub(copy: &StoredCopy, entry: Option<&LedgerEntry>, interval: Option<Duration>) -> bool {
    let Some(entry) = entry else {
        return interval.is_some_and(|interval| is_due(interval, created_at_ms(copy)));
    };
    let checked_at_ms = entry.checked_at_ms.unwrap_or(0);
    match &entry.damage {
        // The survey ends this damage, and a replica's task ends that of the replica.
        Some(damage) if damage.counts_as_missing || matches!(copy.id, CopyId::Replica(_)) => false,
        Some(_) => is_due(recheck_interval(interval), checked_at_ms),
        None => interval.is_some_and(|interval| is_due(interval, checked_at_ms)),
    }
}

/// Returns false if the scrub has no result, and must be tried again.
async fn scrub(node: &Arc<Node>, copy: &StoredCopy) -> bool {
    let mut progress = Progress::resume(&node.integrity, &copy.id);
    let outcome = match &copy.id {
        CopyId::Image(sha256) => image::scrub(node, sha256).await,
        CopyId::Replica(id) => Ok(scrub_replica(node, id, &mut progress).await),
        CopyId::Root(_) | CopyId::Volume(_) => disk::scrub(node, copy, &mut progress).await,
    };
    let outcome = outcome.unwrap_or_else(|error| {
        tracing::warn!(copy = %copy.id, error = %chain(&error), "cannot scrub a copy; retrying");
        Outcome::Postponed
    });
    progress.finish(outcome)
}

/// The replica's own task reads the slices between its runs, and records any damage.
async fn scrub_replica(node: &Node, id: &str, progress: &mut Progress<'_>) -> Outcome {
    loop {
        let position = progress.position().cloned();
        let Some((result, started)) = node.storage.replica_scrubs.check_slice(id, position).await else {
            return Outcome::Postponed;
        };
        DutyCycle::LOCAL_DISK.pause_after(started).await;
        match result {
            SliceResult::Continue { disk, offset } => {
                if !progress.advance(ScrubPosition::Reading { name: disk, offset }) {
                    return Outcome::Postponed;
                }
            }
            SliceResult::Complete => return Outcome::Intact,
            SliceResult::NeedsRun => return Outcome::Postponed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ledger::Damage;
    use super::*;

    #[test]
    fn a_copy_is_due_after_an_interval_and_a_damaged_one_sooner() {
        const DAY: Duration = Duration::from_secs(86_400);
        let directory = tempfile::tempdir().unwrap();
        let copy = StoredCopy {
            id: CopyId::Root("vm-1".to_owned()),
            path: directory.path().join("disk.qcow2"),
        };
        let hour_ago_ms = hearth_service::clock::now_ms().cast_signed() - 3_600_000;
        let mut entry = LedgerEntry {
            checked_at_ms: Some(hour_ago_ms),
            ..LedgerEntry::default()
        };
        assert!(!needs_scrub(&copy, Some(&entry), Some(DAY)));
        assert!(needs_scrub(&copy, Some(&entry), Some(DAY / 48)));
        assert!(!needs_scrub(&copy, Some(&entry), None));
        assert!(needs_scrub(&copy, Some(&LedgerEntry::default()), Some(DAY)));
        entry.damage = Some(Damage::new("a bad sector".to_owned()));
        assert!(needs_scrub(&copy, Some(&entry), None));
    }
}
