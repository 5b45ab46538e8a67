//! Carries removals out, one step at a time.
//!
//! The driver is not the elected leader, because that may be a server of the previous release, which knows no
//! removals. One server at a time holds `DRIVER_KEY`. That only saves work: every write has guards of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use chainfire_client::{Compare, Op, Txn};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format;
use hearth_types::Name;
use iam_client::wire::rotation::RotationPhase;
use plasmavmc_backups::Backups;
use plasmavmc_backups::restore::lost_disks::NewestBackups;
use plasmavmc_core::fence::DEFAULT_TIMINGS;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::db::write_set::delete_record_writes;
use plasmavmc_store::node::removal::{DRIVER_KEY, REMOVALS, RemovalPhase, RemovalRecord, removal_key};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Stored, WriteSet, keys, while_doing};
use plasmavmc_vms::error::{describe_error, precondition};
use plasmavmc_vms::node::lost;

use super::services::Services;
use super::{is_up, recovery};

const LEASE_TTL_S: i64 = 10;
const STEP_INTERVAL: Duration = Duration::from_millis(500);
/// How often a finished removal looks for deletions that wait for its node.
const LEFTOVER_INTERVAL: Duration = Duration::from_secs(2);
/// How often it checks all volumes and the trash, although no work for its node has changed.
const FULL_CLEANUP_INTERVAL: Duration = Duration::from_secs(30);
/// A removed machine cannot renew its session. One that lasts this long belongs to a successor of that name.
const SESSION_END_TIMEOUT: Duration = Duration::from_secs(90);
/// How long Aegis may take to learn that a machine was removed.
const EXPOSURE_DELAY: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL_MS: i64 = 60_000;
/// A removal that no server has worked on for this long, as during a rollback, is not resumed. Its name may
/// belong to another machine by then.
const MAX_INTERRUPTION_MS: i64 = 3_600_000;
/// Keeps the record within Chainfire's limit for a value.
const MAX_WARNINGS: usize = 1000;
const RETENTION_MS: i64 = 7 * 86_400_000;

pub(crate) fn task(app: &Backups) -> BackgroundTask {
    BackgroundTask::new("node removals", app.clone(), |app| Box::pin(pass(app))).on_keys(&[REMOVALS])
}

async fn pass(app: &Backups) -> PassResult {
    let store = app.store();
    let removals = store.removals().await?;
    for old in removals.iter().filter(|removal| removal.value.settled) {
        if now_ms() - old.value.created_at_ms > RETENTION_MS {
            let deletion = delete_record_writes(&removal_key(&old.value.node), old.revision);
            store.commit("forgetting a removal", deletion).await?;
        }
    }
    if removals.iter().all(|removal| removal.value.settled) {
        return Ok(Next::Idle);
    }

    let reading = store.txn(
        "reading the removals' driver",
        Txn::new().then([Op::get(DRIVER_KEY)]),
    );
    let reading = reading.await?;
    if reading.get(0).is_some() {
        return Ok(Next::OnChange(DRIVER_KEY, reading.revision));
    }
    let lease = store.client().lease_grant(LEASE_TTL_S).await;
    let lease = lease.map_err(while_doing("taking a lease"))?;
    let claim = Txn::new()
        .when([Compare::absent(DRIVER_KEY)])
        .then([Op::put_with_lease(DRIVER_KEY, "", lease.id())]);
    let mut result = Ok(());
    if store.txn("becoming the removals' driver", claim).await?.succeeded {
        let mut keep_alive = lease.keep_alive_in(app.tasks());
        tokio::select! {
            finished = Box::pin(drive(app)) => result = finished,
            () = keep_alive.lost() => {}
        }
    }
    // If revoking fails, the lease expires by itself.
    let _ = lease.revoke().await;
    result.map(|()| Next::Again)
}

/// Advances all removals until each is settled.
async fn drive(app: &Backups) -> Result<(), ApiError> {
    let mut drivers: BTreeMap<Name, Driver> = BTreeMap::new();
    loop {
        let mut removals = app.store().removals().await?;
        removals.retain(|removal| !removal.value.settled);
        if removals.is_empty() {
            return Ok(());
        }
        let have_all_ended = removals.iter().all(|removal| removal.value.has_ended());
        for removal in removals {
            let driver = drivers
                .entry(removal.value.node.clone())
                .or_insert_with(|| Driver::new(&removal.value));
            if !driver.is_for(&removal.value) {
                *driver = Driver::new(&removal.value);
            }
            Box::pin(driver.step(app, removal)).await?;
        }
        tokio::time::sleep(if have_all_ended {
            LEFTOVER_INTERVAL
        } else {
            STEP_INTERVAL
        })
        .await;
    }
}

/// What this server has seen of one phase of one removal.
struct Driver {
    created_at_ms: i64,
    phase: RemovalPhase,
    started_at: Instant,
    /// Since when the node has had no lease.
    down_since: Option<Instant>,
    backups: Option<NewestBackups>,
    /// The time of the last cleanup, and the revisions of the work that waited for the node before it.
    last_cleanup: Option<(Instant, Vec<i64>)>,
}

impl Driver {
    fn new(removal: &RemovalRecord) -> Self {
        Self {
            created_at_ms: removal.created_at_ms,
            phase: removal.phase,
            started_at: Instant::now(),
            down_since: None,
            backups: None,
            last_cleanup: None,
        }
    }

    fn is_for(&self, removal: &RemovalRecord) -> bool {
        self.created_at_ms == removal.created_at_ms && self.phase == removal.phase
    }

    /// Takes one step and stores its result. A step that fails is tried again, and its error is shown meanwhile.
    async fn step(&mut self, app: &Backups, mut stored: Stored<RemovalRecord>) -> Result<(), ApiError> {
        let result = self.next_record(app, &mut stored).await;
        let after = result.unwrap_or_else(|error| RemovalRecord {
            detail: describe_error(&error),
            ..stored.value.clone()
        });
        if after == stored.value {
            return Ok(());
        }
        let committed = app
            .store()
            .commit("advancing a removal", after.write(stored.revision)?)
            .await?;
        if committed {
            tracing::info!(node = %after.node, phase = ?after.phase, detail = after.detail, "node removal advanced");
        }
        Ok(())
    }

    async fn next_record(
        &mut self,
        app: &Backups,
        stored: &mut Stored<RemovalRecord>,
    ) -> Result<RemovalRecord, ApiError> {
        if stored.revision <= app.store().cluster_record().await?.restored_revision {
            return after_chainfire_restore(app, &stored.value).await;
        }
        let are_vms_recovered = match stored.value.phase {
            RemovalPhase::RecoveringVms => self.recover_vms(app, stored).await?,
            _ => false,
        };
        let mut removal = stored.value.clone();
        removal.detail.clear();
        match removal.phase {
            RemovalPhase::RemovingMachine => remove_machine(app, &mut removal).await?,
            RemovalPhase::WaitingForNode => self.wait_for_leases(app, &mut removal).await?,
            RemovalPhase::RecoveringVms if are_vms_recovered => {
                let unsearched_targets = self.backups.iter().flat_map(|backups| &backups.warnings);
                removal.warnings.extend(unsearched_targets.cloned());
                clean_up(app, &removal.node).await?;
                removal.phase = RemovalPhase::RotatingKeys;
            }
            RemovalPhase::RecoveringVms => {}
            RemovalPhase::RotatingKeys => {
                self.clean_up_if_due(app, &removal.node).await?;
                self.rotate_keys(app, &mut removal).await?;
            }
            RemovalPhase::Done => removal.settled = self.clean_up_if_due(app, &removal.node).await?,
            RemovalPhase::Failed => removal.settled = true,
        }
        Ok(removal)
    }

    /// Calls [`clean_up`] if work for the node has changed, and otherwise seldom: a lost VM may stay for weeks.
    async fn clean_up_if_due(&mut self, app: &Backups, node: &Name) -> Result<bool, ApiError> {
        let mut revisions = Vec::new();
        for prefix in [
            keys::assigned_to(node),
            keys::volume_work_of(node),
            keys::session(node),
            keys::node_alloc(node),
        ] {
            let listing = app.store().client().list(prefix).await;
            let listing = listing.map_err(while_doing("listing a removed node's work"))?;
            revisions.extend(listing.kvs.iter().map(|kv| kv.mod_revision));
        }
        if let Some((time, previous)) = &self.last_cleanup
            && *previous == revisions
            && time.elapsed() < FULL_CLEANUP_INTERVAL
        {
            return Ok(false);
        }
        let is_finished = clean_up(app, node).await?;
        self.last_cleanup = Some((Instant::now(), revisions));
        Ok(is_finished)
    }

    /// Waits until no guest of the node can be running under a lease.
    async fn wait_for_leases(&mut self, app: &Backups, removal: &mut RemovalRecord) -> Result<(), ApiError> {
        let store = app.store();
        let node = &removal.node;
        let has_session = store.node(node).await?.is_some_and(|snapshot| snapshot.alive);
        if has_session && self.started_at.elapsed() > SESSION_END_TIMEOUT {
            removal.warnings.push(format!(
                "another machine has joined as `{node}`, and has taken over its VMs"
            ));
            removal.phase = RemovalPhase::RotatingKeys;
            return Ok(());
        }
        let has_vms = !store.vms_on(node).await?.is_empty();
        if has_session || (has_vms && is_up(store, node).await?) {
            self.down_since = None;
            "the node's lease has not ended yet".clone_into(&mut removal.detail);
            return Ok(());
        }
        // A fencing agent has this long after the end of its lease to stop the HA guests.
        let down_for = self.down_since.get_or_insert_with(Instant::now).elapsed();
        if !has_vms || down_for >= Duration::from_millis(DEFAULT_TIMINGS.margin_ms) {
            removal.phase = RemovalPhase::RecoveringVms;
        }
        Ok(())
    }

    /// Returns whether no VM is left to bring back.
    async fn recover_vms(
        &mut self,
        app: &Backups,
        stored: &mut Stored<RemovalRecord>,
    ) -> Result<bool, ApiError> {
        let store = app.store();
        let mut warnings = recovery::ha_restart_warnings(store, &stored.value).await?;
        warnings.retain(|warning| !stored.value.warnings.contains(warning));
        if !warnings.is_empty() && stored.value.warnings.len() < MAX_WARNINGS {
            let mut warned = stored.value.clone();
            warned.warnings.extend(warnings);
            warned.warnings.truncate(MAX_WARNINGS);
            store
                .commit("recording a removal's warnings", warned.write(stored.revision)?)
                .await?;
            return Ok(false);
        }
        clean_up(app, &stored.value.node).await?;
        if !stored.value.restore_vms {
            return Ok(true);
        }
        if stored.value.recoveries.is_none() {
            let mut listed = stored.value.clone();
            listed.recoveries = Some(recovery::entries(store, &listed).await?);
            store
                .commit("listing the VMs to recover", listed.write(stored.revision)?)
                .await?;
            return Ok(false);
        }
        let backups = match self.backups.take() {
            Some(backups) => backups,
            None => recovery::find_backups(app, &stored.value).await?,
        };
        recovery::advance(app, stored, self.backups.insert(backups)).await
    }

    async fn rotate_keys(&self, app: &Backups, removal: &mut RemovalRecord) -> Result<(), ApiError> {
        let services = Services::of(app);
        if !removal.rotate_keys {
            removal.phase = RemovalPhase::Done;
            return Ok(());
        }
        let status = services.key_rotation().await?;
        if status.phase != RotationPhase::Idle {
            removal.keys_rotated = true;
            // Each entry is a machine, or a path that starts with one.
            let holders = status.waiting_for.iter();
            let machines: BTreeSet<&str> = holders.filter_map(|holder| holder.split('/').next()).collect();
            if !machines.is_empty() {
                let max_listed = 3;
                removal.detail = format!("waiting for {}", format::list(machines, max_listed));
            }
        } else if !status.exposed_to.is_empty() {
            match services.rotate_keys().await {
                Err(error)
                    if matches!(
                        error.kind,
                        ErrorKind::FailedPrecondition | ErrorKind::PermissionDenied
                    ) =>
                {
                    removal
                        .warnings
                        .push(format!("the keys were not rotated: {}", error.message));
                    removal.phase = RemovalPhase::Done;
                }
                result => result?,
            }
        } else if removal.keys_rotated || self.started_at.elapsed() > EXPOSURE_DELAY {
            removal.phase = RemovalPhase::Done;
        }
        Ok(())
    }
}

/// Returns a record that is older than a restore of Chainfire, or a repair, as it is to be afterwards.
async fn after_chainfire_restore(app: &Backups, removal: &RemovalRecord) -> Result<RemovalRecord, ApiError> {
    if removal.phase == RemovalPhase::Done && !Services::of(app).has_machine(&removal.node).await? {
        // The node is still gone, and deletions must not wait for it.
        return Ok(RemovalRecord {
            driven_at_ms: now_ms(),
            ..removal.clone()
        });
    }
    // The removal may have ended after the backup, and another machine may have the name now.
    Ok(abandoned(removal, "a restore of Chainfire"))
}

fn failed(removal: &RemovalRecord, error: ApiError) -> RemovalRecord {
    RemovalRecord {
        phase: RemovalPhase::Failed,
        detail: String::new(),
        error: Some((error.kind, error.message, error.hint.unwrap_or_default())),
        settled: true,
        ..removal.clone()
    }
}

/// Returns the record of a removal that must not continue after an `interruption`.
fn abandoned(removal: &RemovalRecord, interruption: &str) -> RemovalRecord {
    if removal.has_ended() {
        return RemovalRecord {
            settled: true,
            ..removal.clone()
        };
    }
    let error = precondition(format!(
        "the removal of `{}` was interrupted by {interruption}",
        removal.node
    ));
    failed(
        removal,
        error.hint("repeat it if the machine is still to be removed"),
    )
}

async fn is_uncordoned(app: &Backups, node: &Name) -> Result<bool, ApiError> {
    let node = app.store().node(node).await?;
    Ok(node.is_some_and(|node| node.info.value.schedulable))
}

async fn wait_for_uncordon(app: &Backups, node: &Name) {
    while !is_uncordoned(app, node).await.unwrap_or(false) {
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

async fn remove_machine(app: &Backups, removal: &mut RemovalRecord) -> Result<(), ApiError> {
    let idle_ms = now_ms() - removal.driven_at_ms;
    if idle_ms > MAX_INTERRUPTION_MS {
        *removal = abandoned(removal, "a long outage");
        return Ok(());
    }
    if idle_ms > HEARTBEAT_INTERVAL_MS {
        removal.driven_at_ms = now_ms();
    }
    // Kindling's request can last a minute. Dropping it ends its work.
    let services = Services::of(app);
    let node = removal.node.clone();
    let result = if is_uncordoned(app, &node).await? {
        None
    } else {
        tokio::select! {
            result = services.remove_machine(&node) => Some(result),
            () = wait_for_uncordon(app, &node) => None,
        }
    };
    let Some(result) = result else {
        *removal = abandoned(removal, "`hearth node uncordon`");
        return Ok(());
    };
    match result {
        Ok(()) => removal.phase = RemovalPhase::WaitingForNode,
        Err(error)
            if matches!(
                error.kind,
                ErrorKind::FailedPrecondition | ErrorKind::PermissionDenied
            ) =>
        {
            *removal = failed(removal, error);
        }
        // The machine's data is moving, or an election is in progress.
        Err(error) => removal.detail = error.message,
    }
    Ok(())
}

/// Finishes what waits for the removed node, and deletes its record once it has nothing. Returns whether nothing
/// is left to do.
async fn clean_up(app: &Backups, name: &Name) -> Result<bool, ApiError> {
    let store = app.store();
    let node = store.node(name).await?;
    if node.as_ref().is_some_and(|node| node.alive) {
        // Another machine has taken the name, and with it the VMs, volumes and replicas.
        return Ok(true);
    }
    store.report_for_removed_node(name).await?;
    for view in store.vms_replicated_to(name).await? {
        lost::replace_lost_replica(app, &view).await?;
    }

    let is_empty = store.vms_on(name).await?.is_empty() && store.local_volumes_on(name).await?.is_empty();
    if !is_empty {
        return Ok(false);
    }
    if node.is_some() {
        store.reconcile_volume_claims(name).await?;
        let Some(node) = store.node(name).await? else {
            return Ok(false);
        };
        if !node.alloc.value.alloc.is_empty() || !store.delete_node(&node, WriteSet::default()).await? {
            return Ok(false);
        }
    }
    Ok(store.vms_replicated_to(name).await?.is_empty())
}
