//! Sends NOTIFY (RFC 1996) to the secondaries that a primary zone lists, whenever its serial or that list changes.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use hearth_service::{
    SyncArc,
    tasks::{Kind, TaskError, Tasks},
};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::notify::{ATTEMPTS, Attempt, FIRST_WAIT, GATHER};
use crate::{context::ServerContext, store::primary::PrimaryZone};

/// Requests to notify again that wait for their turn.
pub const QUEUE: usize = 64;
/// Attempts in progress at once. Each holds a socket.
const MAX_SOCKETS: usize = 256;

/// What a secondary was last told. Dropping it ends the retries.
struct Told {
    serial: u32,
    _running: oneshot::Sender<()>,
}

/// Runs until the stop. `changes` moves with every new snapshot; `requests` has IDs of zones to announce again.
#[hearth_service::boxed]
pub async fn run(
    shared: SyncArc<ServerContext>,
    mut changes: watch::Receiver<u32>,
    mut requests: mpsc::Receiver<String>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let sockets = Arc::new(Semaphore::new(MAX_SOCKETS));
    let mut told: HashMap<(String, SocketAddr), Told> = HashMap::new();
    loop {
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
            Some(id) = requests.recv() => told.retain(|(zone, _), _| *zone != id),
        }
        tokio::time::sleep(GATHER).await;
        let mut before = std::mem::take(&mut told);
        for zone in shared.primaries.load().iter() {
            for &target in &zone.options().notify {
                let key = (zone.id.clone(), target);
                let current = before.remove(&key).filter(|told| told.serial == zone.serial());
                let entry = current.unwrap_or_else(|| {
                    let (running, superseded) = oneshot::channel();
                    let (announce, stop) = (
                        announce(shared.clone(), zone.clone(), target, sockets.clone()),
                        tasks.clone(),
                    );
                    tasks.spawn("zone-notify", Kind::Background, async move {
                        tokio::select! {
                            () = stop.stopping() => {}
                            _ = superseded => {}
                            () = announce => {}
                        }
                        Ok(())
                    });
                    Told {
                        serial: zone.serial(),
                        _running: running,
                    }
                });
                told.insert(key, entry);
            }
        }
        if !before.is_empty() {
            forget_removed_secondaries(&shared);
        }
    }
}

fn forget_removed_secondaries(shared: &ServerContext) {
    let (primaries, built_in) = (shared.primaries.load(), shared.zones.all());
    let listed: BTreeSet<_> = primaries
        .iter()
        .flat_map(|zone| {
            zone.options()
                .notify
                .iter()
                .map(|target| (&zone.head.name, *target))
        })
        .collect();
    shared
        .rejected_notifies
        .retain(|zone, target| built_in.contains(zone) || listed.contains(&(zone, target)));
}

async fn announce(
    shared: SyncArc<ServerContext>,
    zone: Arc<PrimaryZone>,
    target: SocketAddr,
    sockets: Arc<Semaphore>,
) {
    let name = zone.options().notify_key.as_ref();
    let key = name.and_then(|name| {
        shared
            .keys
            .load()
            .get(name)
            .filter(|key| zone.trusts(key))
            .cloned()
    });
    let mut left = BTreeSet::from([0]);
    for round in 0..ATTEMPTS {
        let attempt = Attempt {
            target,
            snapshot: zone.tree(),
            zones: std::slice::from_ref(&zone.head.name),
            key: key.as_ref().map(|key| &key.key),
        };
        let socket = sockets.acquire().await;
        if let Err(error) = attempt.send(&mut left, FIRST_WAIT, &shared).await {
            tracing::debug!(%target, %error, "cannot notify a secondary");
        }
        drop(socket);
        if left.is_empty() {
            return;
        }
        // Without the socket, so that silent secondaries do not hold up other zones.
        tokio::time::sleep(FIRST_WAIT * (2_u32.pow(round) - 1)).await;
    }
    shared.metrics.notify_unanswered.inc();
}
