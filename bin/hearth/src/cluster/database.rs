//! Waits until FlareDB, the TiKV-compatible database, is usable. Its processes report ready long before the
//! placement drivers and the regions have elected leaders.

use std::time::{Duration, Instant};

use anyhow::Result;
use flaredb_client::wire::own::StatusReply;
use flaredb_client::{Pd, summary};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;

use super::layout::Layout;
use crate::failure::fail;
use crate::output::{Progress, note};

/// How long elections may take after the processes have started.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for an ordinary call to the placement driver.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Stores send a heartbeat every second. A store that has missed them for this long does not count as the
/// leader of any region.
const STORE_SILENCE_TIMEOUT_S: u64 = 5;

#[derive(Debug, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// Databases can be created, but some regions cannot be used.
    Degraded(String),
    /// No database can be created.
    Unavailable(String),
}

/// Returns a placement driver client that uses this machine's operator certificate.
pub(crate) fn placement_driver(layout: &Layout) -> Result<Pd> {
    connect(layout, CALL_TIMEOUT)
}

/// Like [`placement_driver`], with a longer timeout for calls that wait for an election or change many
/// regions.
pub(crate) fn placement_driver_with_long_timeout(layout: &Layout) -> Result<Pd> {
    connect(layout, READY_TIMEOUT)
}

fn connect(layout: &Layout, timeout: Duration) -> Result<Pd> {
    let identity = Identity::load(&layout.tls(layout.database_operator()))?;
    Ok(Pd::with_deadline(
        &layout.placement_drivers(),
        Some(identity),
        timeout,
    )?)
}

/// Waits until `hearth db create` would succeed, or returns the reason after the timeout. If only the regions
/// of existing databases lack a leader, prints a warning instead.
pub(crate) async fn wait_ready(layout: &Layout) -> Result<()> {
    if !layout.spec.runs("flaredb-pd") {
        return Ok(());
    }
    let pd = placement_driver(layout)?;
    let started = Instant::now();
    let mut progress = Progress::new();
    loop {
        let timed_out = started.elapsed() > READY_TIMEOUT;
        match readiness(&pd).await {
            Readiness::Ready => return Ok(()),
            Readiness::Degraded(reason) if timed_out => {
                drop(progress);
                note(format!(
                    "warning: {reason}; `hearth db status --regions` shows which"
                ));
                return Ok(());
            }
            Readiness::Unavailable(reason) if timed_out => {
                return Err(fail(
                    ErrorKind::Unavailable,
                    format!(
                        "the other services run, but FlareDB is not ready after {} s: {reason}",
                        READY_TIMEOUT.as_secs()
                    ),
                    format!(
                        "a majority of the stores must run with their data: `hearth db status` shows them, and their logs are in {}; if their disks are lost, run `hearth db recover`",
                        layout.data.join("log").display()
                    ),
                ));
            }
            Readiness::Degraded(_) | Readiness::Unavailable(_) => {
                progress.show("waiting for FlareDB to elect its leaders")
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn readiness(pd: &Pd) -> Readiness {
    // Orphans are databases without a record. The list is not needed here, but the same reply carries the
    // placement driver's reason for refusing to create databases.
    match tokio::try_join!(pd.orphans(), pd.status()) {
        Ok((orphans_reply, status)) => evaluate_readiness(&status, &orphans_reply.not_ready),
        Err(error) => Readiness::Unavailable(format!("no placement driver is the leader ({error})")),
    }
}

/// Derives the readiness from FlareDB's status. `refusal` is the placement driver's own reason for refusing
/// to create databases. It is empty if there is none, and always with older releases.
fn evaluate_readiness(status: &StatusReply, refusal: &str) -> Readiness {
    // `silent_s` is the time since a store's last heartbeat, or `None` if no heartbeat has arrived.
    let (live_stores, silent_stores): (Vec<_>, Vec<_>) = status.stores.iter().partition(|store| {
        store
            .silent_s
            .is_some_and(|seconds| seconds < STORE_SILENCE_TIMEOUT_S)
    });
    let is_live = |store_id: u64| live_stores.iter().any(|live| live.store == store_id);
    let (regions, covers_all_keys) = summary::regions(status);
    let leaderless: Vec<_> = regions.iter().filter(|region| !is_live(region.leader)).collect();

    let mut problems = Vec::new();
    if !refusal.is_empty() {
        problems.push(refusal.to_owned());
    }
    if !leaderless.is_empty() {
        problems.push(format!(
            "{} of {} regions have no leader",
            leaderless.len(),
            regions.len()
        ));
    } else if !covers_all_keys {
        problems.push("not every region has been reported".to_owned());
    }
    if problems.is_empty() {
        return Readiness::Ready;
    }

    // A silent store is not a problem in itself, but it helps to explain the others.
    for store in silent_stores {
        problems.push(format!(
            "store {} ({}) is not responding",
            store.name, store.store
        ));
    }

    // A new database is split off a region that belongs to no keyspace, so those regions need leaders.
    let is_free_region_leaderless = leaderless.iter().any(|region| region.keyspace.is_none());
    if is_free_region_leaderless || !status.bootstrapped || !refusal.is_empty() {
        Readiness::Unavailable(problems.join("; "))
    } else {
        Readiness::Degraded(problems.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use flaredb_client::wire::own::{RegionStatus, StoreStatus};

    use super::*;

    #[test]
    fn ready_means_that_a_live_store_leads_every_region() {
        // A cluster of one store, with ID 1, and one region that belongs to no keyspace.
        let status = |leader, silent_s| StatusReply {
            bootstrapped: true,
            stores: vec![StoreStatus {
                store: 1,
                name: "flaredb-1".to_owned(),
                silent_s,
                ..StoreStatus::default()
            }],
            // A default region covers all keys.
            regions: vec![RegionStatus {
                leader,
                ..RegionStatus::default()
            }],
            ..StatusReply::default()
        };
        let unavailable = |reason: &str| Readiness::Unavailable(reason.to_owned());
        let no_refusal = "";
        let healthy = status(1, Some(0));
        assert_eq!(evaluate_readiness(&healthy, no_refusal), Readiness::Ready);
        assert_eq!(evaluate_readiness(&healthy, "not yet"), unavailable("not yet"));

        let no_leader = 0;
        assert_eq!(
            evaluate_readiness(&status(no_leader, Some(0)), no_refusal),
            unavailable("1 of 1 regions have no leader")
        );
        let silent_leader = status(1, Some(60));
        assert_eq!(
            evaluate_readiness(&silent_leader, no_refusal),
            unavailable("1 of 1 regions have no leader; store flaredb-1 (1) is not responding")
        );
        assert_eq!(
            evaluate_readiness(&StatusReply::default(), no_refusal),
            unavailable("not every region has been reported")
        );
    }
}
