//! Keeps the snapshot fresh.
//!
//! One task lists and watches; another proves, once a second, that nothing is missing: every change of the policy
//! writes [`POLICY_KEY`], so a linearizable read of that key tells the revision that the snapshot must have reached.
//! A watch that has silently stopped is found by that, and the snapshot is loaded again.

use std::time::{Duration, Instant, SystemTime};

use chainfire_client::{Client, ListWatchUpdate, WatchEvent};
use hearth_service::tasks::{Kind, Tasks};

use crate::records::{POLICY_KEY, PUBLIC_PREFIX};
use crate::{Authorizer, Snapshot};

/// How long `start` waits for the first snapshot.
pub(crate) const FIRST_LOAD: Duration = Duration::from_secs(5);
/// Shortest pause between two proofs of freshness.
const MIN_PROOF_PAUSE: Duration = Duration::from_millis(250);
/// Longest a proof may take.
const PROOF_DEADLINE: Duration = Duration::from_secs(2);
/// How long the watch may lag behind a proof before the snapshot is loaded again.
const MAX_LAG: Duration = Duration::from_secs(3);
/// Pause after a failed load.
const RETRY: Duration = Duration::from_millis(500);

pub(crate) fn spawn(client: Client, authorizer: Authorizer, tasks: &Tasks) {
    let follow = (client.clone(), authorizer.clone(), tasks.clone());
    tasks.spawn("aegis-snapshot", Kind::Critical, async move {
        let (client, authorizer, tasks) = follow;
        tokio::select! {
            () = follow_forever(&client, &authorizer) => {}
            () = tasks.stopping() => {}
        }
        Ok(())
    });
    let stop = tasks.clone();
    tasks.spawn("aegis-freshness", Kind::Critical, async move {
        tokio::select! {
            () = prove_forever(&client, &authorizer) => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

async fn follow_forever(client: &Client, authorizer: &Authorizer) {
    let mut updates = client.list_watch(PUBLIC_PREFIX);
    let mut is_loaded = false;
    loop {
        let sent = Instant::now();
        let update = tokio::select! {
            update = updates.next() => update,
            // A load that is under way is not cut off: a slow one would never finish.
            () = authorizer.inner.reload.notified(), if is_loaded => {
                tracing::warn!("the policy watch missed changes; reloading");
                updates.reset();
                is_loaded = false;
                continue;
            }
        };
        is_loaded = update.is_ok();
        match update {
            Ok(ListWatchUpdate::Snapshot(listing)) => {
                let mut snapshot = Snapshot::empty();
                for kv in &listing.kvs {
                    snapshot.apply(&kv.key_text(), Some(&kv.value));
                }
                snapshot.set_revision(listing.revision);
                authorizer.replace(snapshot);
                authorizer.proven(sent, listing.revision);
                tracing::debug!(revision = listing.revision, "the policy snapshot is loaded");
            }
            Ok(ListWatchUpdate::Events { revision, events }) => apply(authorizer, revision, &events),
            Err(error) => {
                tracing::warn!(%error, "cannot load the policy snapshot; retrying");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

fn apply(authorizer: &Authorizer, revision: i64, events: &[WatchEvent]) {
    if events.is_empty() {
        return;
    }
    let changes: Vec<_> = events
        .iter()
        .map(|event| match event {
            WatchEvent::Put { kv, .. } => (kv.key_text(), Some(kv.value.as_ref())),
            WatchEvent::Delete { key, .. } => (String::from_utf8_lossy(key), None),
        })
        .collect();
    authorizer.apply(
        revision,
        changes.iter().map(|(key, value)| (key.as_ref(), *value)),
    );
}

async fn prove_forever(client: &Client, authorizer: &Authorizer) {
    let client = client.with_deadline(PROOF_DEADLINE);
    let mut reach = authorizer.inner.reach.subscribe();
    loop {
        let sent = Instant::now();
        match client.get_at(POLICY_KEY, 0).await {
            Ok(outcome) => {
                let needed = outcome.kv.map_or(0, |kv| kv.mod_revision);
                // `verified > 0`: the snapshot was loaded at all.
                let caught_up = reach.wait_for(|reach| reach.applied >= needed && reach.verified > 0);
                let in_time = tokio::time::timeout(MAX_LAG, caught_up).await.is_ok();
                if in_time {
                    authorizer.proven(sent, outcome.revision);
                } else if authorizer.staleness().is_some() {
                    authorizer.inner.reload.notify_one();
                }
            }
            Err(error) => tracing::debug!(%error, "the freshness of the policy cannot be proven now"),
        }
        tokio::select! {
            () = tokio::time::sleep(until_next_proof(SystemTime::now())) => {}
            () = authorizer.inner.poke.notified() => {}
        }
    }
}

/// All services prove on the full second, so that their reads share one round of Raft messages.
fn until_next_proof(now: SystemTime) -> Duration {
    let earliest = (now + MIN_PROOF_PAUSE).duration_since(SystemTime::UNIX_EPOCH);
    let past_the_second = Duration::from_nanos(earliest.unwrap_or_default().subsec_nanos().into());
    MIN_PROOF_PAUSE + Duration::from_secs(1) - past_the_second
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_proof_is_on_a_full_second_and_not_at_once() {
        for (now_ms, pause_ms) in [
            (7_000, 1000),
            (7_003, 997),
            (7_749, 251),
            (7_750, 1250),
            (7_999, 1001),
        ] {
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
            assert_eq!(until_next_proof(now), Duration::from_millis(pause_ms), "{now_ms}");
        }
    }
}
