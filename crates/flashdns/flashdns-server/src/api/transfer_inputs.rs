//! Refreshes the *inputs* of outbound zone transfers, which are the values that a transfer needs besides the
//! records:
//! - the time at which its signatures are made, once a day;
//! - the addresses of ALIAS targets that lie outside the served zones, once a minute.
//!
//! Inputs are stored per *tree*, a set of served records with one serial: either one primary zone, or all of
//! the cluster's built-in zones. A [`Snapshot`] is one version of a tree.
//!
//! Every server runs this task. Each update is a conditional write that raises the serial, so that
//! secondaries transfer the zone again.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use chainfire_client::{Compare, Op, Txn};
use flashdns_core::{
    DnsName, Guest, Rtype, Snapshot,
    render::{MAX_ADDRESSES, MAX_TARGETS, RenderInputs},
};
use flashdns_nameserver::{
    context::ServerContext,
    store::{
        inputs::{self, Targets, TreeId},
        primary::{Head, PrimaryZone, PrimaryZones},
    },
};
use futures::StreamExt as _;
use hearth_service::{
    SyncArc,
    error::ApiError,
    tasks::{Kind, TaskError, Tasks},
};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    time::Instant,
};

use super::{
    app::{App, store_error},
    primary::NameGuard,
};

/// Interval of the pass that visits every tree and resolves all targets again.
const FULL_PASS_INTERVAL: Duration = Duration::from_secs(60);
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of concurrent target lookups for each [`PassKind`].
const MAX_LOOKUPS: usize = 32;
const MAX_LOOKUPS_PER_TREE: usize = 4;
/// Maximum number of addresses stored for all targets of one tree. A primary zone stores them in its
/// metadata, where they may take about as much space as is allowed for all other metadata.
const MAX_STORED_ADDRESSES: usize = 1024;
/// The number of the shared network, which is not a private one.
const SHARED_NETWORK: u16 = 0;

/// The kind of a pass over the trees. Each kind has its own semaphore for lookups, so that new targets do not
/// queue behind the periodic lookups.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum PassKind {
    /// Visits the trees that have changed, and resolves only the targets that were never looked up.
    Incremental,
    /// Visits every tree, and resolves every target.
    Full,
}

/// The addresses of an ALIAS target. `None` means that the lookup for that family failed.
struct TargetAddresses {
    v4: Option<Vec<IpAddr>>,
    v6: Option<Vec<IpAddr>>,
}

type LookupResults = HashMap<DnsName, TargetAddresses>;

/// Identifies a lookup job. At most one job with the same ID runs at a time.
#[derive(PartialEq, Eq, Hash)]
struct JobId {
    tree: TreeId,
    pass: PassKind,
}

struct Updater {
    app: App,
    context: SyncArc<ServerContext>,
    new_target_permits: Semaphore,
    periodic_permits: Semaphore,
}

/// Runs until shutdown. `changes` is notified of every new snapshot.
pub(crate) async fn run(
    app: App,
    context: SyncArc<ServerContext>,
    changes: watch::Receiver<u32>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let updater = Arc::new(Updater {
        app,
        context,
        new_target_permits: Semaphore::new(MAX_LOOKUPS),
        periodic_permits: Semaphore::new(MAX_LOOKUPS),
    });
    tokio::select! {
        () = tasks.stopping() => {}
        () = updater.run_passes(changes) => {}
    }
    Ok(())
}

/// Returns the tree's current external targets with the addresses from `results`. A target whose lookup
/// failed keeps its previous addresses from `stored`.
fn merge_lookup_results(tree: &Snapshot, mut stored: Targets, results: &LookupResults) -> Targets {
    let mut current_targets = tree.external_targets();
    current_targets.truncate(MAX_TARGETS);
    // Share the limit evenly among the targets, and between IPv4 and IPv6.
    let per_target = MAX_STORED_ADDRESSES / current_targets.len().max(1);
    let per_family = MAX_ADDRESSES.min(per_target / 2);
    let mut merged = Targets::default();
    for name in current_targets {
        let old = stored.remove(&name);
        let new = results.get(&name);
        if old.is_none() && new.is_none() {
            continue;
        }
        // If the lookup of IPv4 or IPv6 failed, that family falls back to `previous`. That list mixes both
        // families, which is why the addresses are filtered below.
        let previous = old.unwrap_or_default();
        let v4 = new.and_then(|new| new.v4.as_ref()).unwrap_or(&previous);
        let v6 = new.and_then(|new| new.v6.as_ref()).unwrap_or(&previous);
        let mut addresses = Vec::new();
        addresses.extend(v4.iter().filter(|address| address.is_ipv4()).take(per_family));
        addresses.extend(v6.iter().filter(|address| address.is_ipv6()).take(per_family));
        merged.insert(name, addresses);
    }
    merged
}

impl Updater {
    /// Runs an incremental pass after every new snapshot or finished job, and a full pass periodically. A
    /// pass renews the signing times and starts lookup jobs.
    async fn run_passes(self: Arc<Self>, mut changes: watch::Receiver<u32>) {
        let mut clock_adjustments = self.app.clock.subscribe();
        let mut next_full_pass = Instant::now() + FULL_PASS_INTERVAL;
        // The zones as the previous pass saw them. A pass visits only the zones that differ from these.
        let mut seen_zones = Arc::<PrimaryZones>::default();
        let mut tsig_keys = self.app.keys.load_full();
        let mut running: HashSet<JobId> = HashSet::new();
        let (done_tx, mut done_rx) = mpsc::channel(MAX_LOOKUPS);
        // Start the first pass at once.
        changes.mark_changed();
        loop {
            // Wait for a reason to run a pass.
            let mut finished: Vec<JobId> = Vec::new();
            let pass = tokio::select! {
                changed = changes.changed() => {
                    let is_sender_dropped = changed.is_err();
                    if is_sender_dropped {
                        return;
                    }
                    PassKind::Incremental
                }
                _ = done_rx.recv_many(&mut finished, MAX_LOOKUPS) => PassKind::Incremental,
                _ = clock_adjustments.changed() => PassKind::Full,
                () = tokio::time::sleep_until(next_full_pass) => {
                    next_full_pass = Instant::now() + FULL_PASS_INTERVAL;
                    PassKind::Full
                }
            };

            // Choose the trees to visit. A new TSIG key or catalog may make any zone transferable.
            let old_keys = std::mem::replace(&mut tsig_keys, self.app.keys.load_full());
            let keys_changed = !Arc::ptr_eq(&old_keys, &tsig_keys);
            let visits_all_zones =
                pass == PassKind::Full || keys_changed || self.has_new_catalog(&seen_zones);
            if visits_all_zones {
                // Compared with an empty set, every zone counts as changed.
                seen_zones = Arc::default();
            }
            let mut trees = TreeId::changed(&self.context, &mut seen_zones, Snapshot::uses_inputs);
            // A tree may have gained targets while its job was running, so check it again.
            for job in finished {
                if let Some(job) = running.take(&job) {
                    trees.push(job.tree);
                }
            }

            for id in trees {
                self.visit_tree(id, pass, &mut running, &done_tx).await;
            }
            tokio::time::sleep(DEBOUNCE_INTERVAL).await;
        }
    }

    /// Renews the tree's signing time if that is due, and starts a lookup job if the tree needs one.
    async fn visit_tree(
        self: &Arc<Self>,
        id: TreeId,
        pass: PassKind,
        running: &mut HashSet<JobId>,
        done_tx: &mpsc::Sender<JobId>,
    ) {
        if let Err(error) = self.renew_signing_time(&id, pass).await {
            tracing::warn!(
                ?id,
                error = error.message,
                "cannot renew the signatures for secondaries; will retry"
            );
        }
        if !self.needs_lookups(&id, pass).await {
            return;
        }
        let is_new_job = running.insert(JobId {
            tree: id.clone(),
            pass,
        });
        if is_new_job {
            let job = Arc::clone(self).run_lookup_job(id, pass, done_tx.clone());
            self.app.tasks.spawn("alias-targets", Kind::Background, job);
        }
    }

    fn has_new_catalog(&self, seen: &PrimaryZones) -> bool {
        let is_catalog = |zone: Option<&Arc<PrimaryZone>>| zone.is_some_and(|zone| zone.is_catalog());
        self.app
            .primaries
            .load()
            .changes_since(seen)
            .into_iter()
            .any(|(old, new)| is_catalog(new) && !is_catalog(old))
    }

    /// Sets the tree's signing time to the current time if its signatures are due for renewal.
    async fn renew_signing_time(&self, id: &TreeId, pass: PassKind) -> Result<(), ApiError> {
        let now_s = self.app.clock.now_s();
        // Move the signing time backwards only in a full pass. Otherwise servers whose clocks differ
        // would overwrite each other's time in a tight loop.
        let is_due = |tree: &Snapshot| {
            tree.is_resigning_due(now_s) || (pass == PassKind::Full && tree.is_signing_time_in_future(now_s))
        };
        if !id.load(&self.context).is_some_and(|tree| is_due(&tree)) {
            return Ok(());
        }
        self.update_inputs(id, &|tree, inputs| {
            if is_due(tree) {
                inputs.time_s = now_s;
            }
        })
        .await
    }

    async fn needs_lookups(&self, id: &TreeId, pass: PassKind) -> bool {
        let Some(tree) = id.load(&self.context) else {
            return false;
        };
        // A full pass resolves the stored targets again, and drops those that no ALIAS points to any more.
        let refreshes_stored_targets =
            pass == PassKind::Full && tree.inputs().is_some_and(|inputs| !inputs.targets.is_empty());
        let zone = id.zone(&self.context);
        let has_nothing_to_resolve = !refreshes_stored_targets && tree.aliases().next().is_none();
        if has_nothing_to_resolve {
            return false;
        }
        // Stored addresses are used only for transfers and for zones that serve a precomputed NSEC or NSEC3
        // chain.
        let serves_chain = zone.as_ref().is_some_and(|zone| zone.head.serves_chain());
        let uses_stored_addresses = serves_chain || self.context.may_be_transferred(zone.as_deref());
        if !uses_stored_addresses {
            return false;
        }
        refreshes_stored_targets || inputs::has_new_targets(tree).await
    }

    /// Resolves the tree's targets, stores their addresses, and reports the end of the job on `done_tx`.
    async fn run_lookup_job(
        self: Arc<Self>,
        id: TreeId,
        pass: PassKind,
        done_tx: mpsc::Sender<JobId>,
    ) -> Result<(), TaskError> {
        let work = async {
            let results = self.look_up(&id, pass).await.unwrap_or_default();
            let edit = |tree: &Snapshot, inputs: &mut RenderInputs| {
                let stored = std::mem::take(&mut inputs.targets);
                inputs.targets = merge_lookup_results(tree, stored, &results);
            };
            if let Err(error) = self.update_inputs(&id, &edit).await {
                tracing::warn!(
                    ?id,
                    error = error.message,
                    "cannot store the addresses of ALIAS targets; will retry"
                );
                // The end of this job triggers the next attempt, so delay the report.
                tokio::time::sleep(RETRY_DELAY).await;
            }
            done_tx
                .send(JobId {
                    tree: id.clone(),
                    pass,
                })
                .await
        };
        tokio::select! {
            () = self.app.tasks.stopping() => Ok(()),
            _ = work => Ok(()),
        }
    }

    /// Resolves the tree's targets: all of them in a full pass, and otherwise only the new ones. Returns
    /// `None` if the tree is no longer served or has no inputs.
    async fn look_up(&self, id: &TreeId, pass: PassKind) -> Option<LookupResults> {
        let tree = id.load(&self.context)?;
        // The targets of a private zone are resolved as they would be for a VM of the owning project.
        let guest = id
            .zone(&self.context)
            .filter(|zone| zone.is_private())
            .map(|zone| Guest {
                zone: zone.served.owner.clone(),
                network: SHARED_NETWORK,
            });
        let known_targets = &tree.inputs()?.targets;
        let mut names = tree.external_targets();
        if let Some(first_omitted) = names.get(MAX_TARGETS) {
            tracing::warn!(?id, first = %first_omitted, "more than {MAX_TARGETS} external ALIAS targets; secondaries get no addresses for the rest");
        }
        names.truncate(MAX_TARGETS);
        if pass == PassKind::Incremental {
            names.retain(|name| !known_targets.contains_key(name));
        }

        let permits = match pass {
            PassKind::Incremental => &self.new_target_permits,
            PassKind::Full => &self.periodic_permits,
        };
        let guest = &guest;
        let resolve_target = move |name: DnsName| async move {
            let _permit = permits.acquire().await;
            let resolve = |rtype| {
                self.context
                    .forwarder
                    .target_addresses(name.clone(), rtype, guest.as_ref())
            };
            let (v4, v6) = tokio::join!(resolve(Rtype::A), resolve(Rtype::AAAA));
            if v4.is_none() || v6.is_none() {
                tracing::warn!(target_name = %name, "cannot resolve an ALIAS target; secondaries keep its last addresses");
            }
            (name, TargetAddresses { v4, v6 })
        };
        let lookups = futures::stream::iter(names)
            .map(resolve_target)
            .buffer_unordered(MAX_LOOKUPS_PER_TREE);
        Some(lookups.collect().await)
    }

    /// Edits the latest inputs of a tree, and stores them if they change.
    async fn update_inputs(
        &self,
        id: &TreeId,
        edit: &(dyn Fn(&Snapshot, &mut RenderInputs) + Sync),
    ) -> Result<(), ApiError> {
        // Returns `None` if there is nothing to store: the tree is no longer served, or the edit changes
        // nothing.
        let apply_edit = |old: RenderInputs| {
            let tree = id.load(&self.context)?;
            let mut new = old.clone();
            edit(&tree, &mut new);
            if new == old { None } else { Some(new) }
        };
        if let Some(zone) = id.zone(&self.context) {
            // A primary zone keeps its inputs in its head, the entry with its serial and options. The head
            // has no field for the signing time, which is derived from the time of the last serial change.
            // Raising the serial is therefore enough to renew it.
            let change = |head: &mut Head| {
                let edited = apply_edit(head.inputs());
                if let Some(new) = &edited {
                    head.set_targets(&new.targets);
                }
                let raises_serial = edited.is_some();
                Ok(raises_serial)
            };
            self.app.change_head(&zone, NameGuard::Skip, &change).await?;
        } else if *id == TreeId::BuiltIn {
            // The inputs of the built-in zones have a key of their own.
            let stored = self.app.store.get(inputs::KEY).await.map_err(store_error)?;
            let (revision, old) = match stored {
                Some(kv) => (kv.mod_revision, inputs::parse(&kv.value)),
                // An absent key has the revision 0.
                None => (0, RenderInputs::default()),
            };
            self.app.wait_until_served(revision).await;
            let Some(new) = apply_edit(old) else { return Ok(()) };
            let value =
                inputs::value(&new).map_err(|error| ApiError::internal("encoding the inputs", error))?;
            // A failed comparison needs no retry: the other server's write triggers the next pass.
            let txn = Txn::new()
                .when([Compare::mod_revision(inputs::KEY).equal(revision)])
                .then([Op::put(inputs::KEY, value)]);
            let response = self.app.store.txn(txn).await.map_err(store_error)?;
            self.app.wait_until_served(response.revision).await;
        }
        Ok(())
    }
}
