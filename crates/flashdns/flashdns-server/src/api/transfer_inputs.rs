//! Refreshes the values that outbound zone transfers need besides the records: the signing time once a day,
//! and the addresses of external ALIAS targets once a minute.
//!
//! Every server runs this task. Each update is a conditional write that raises the serial, so that
//! secondaries transfer the zone again.
//!
//! The signing time and the addresses are a tree's *inputs*.
//! A *tree* is a set of served records with one serial: either one primary zone, or all of the cluster's
//! built-in zones.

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
/// Maximum number of concurrent target lookups in each [`LookupScope`].
const MAX_LOOKUPS: usize = 32;
const MAX_LOOKUPS_PER_TREE: usize = 4;
/// Maximum number of addresses stored for all targets of one tree. A primary zone stores them in its
/// metadata, and this many take about as much space as the rest of the metadata may.
const MAX_STORED_ADDRESSES: usize = 1024;

/// Which targets of a tree a job resolves. Each scope has its own semaphore, so that new targets do not queue
/// behind the periodic lookups.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum LookupScope {
    /// Only the targets that have not been looked up yet.
    New,
    /// Every target. This is the scope of the periodic pass.
    All,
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
    scope: LookupScope,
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
        () = updater.watch(changes) => {}
    }
    Ok(())
}

/// Returns the tree's current external targets with the addresses from `results`. A target whose lookup
/// failed keeps its previous addresses from `stored`.
fn merge_lookup_results(tree: &Snapshot, mut stored: Targets, results: &LookupResults) -> Targets {
    let mut current_targets = tree.external_targets();
    current_targets.truncate(MAX_TARGETS);
    let per_target = MAX_STORED_ADDRESSES / current_targets.len().max(1);
    let per_family = MAX_ADDRESSES.min(per_target / 2);
    let mut merged = Targets::default();
    for name in current_targets {
        let old = stored.remove(&name);
        let new = results.get(&name);
        if old.is_none() && new.is_none() {
            continue;
        }
        // A family without a new result falls back to the previous addresses. These are one list with both
        // families, so each family is filtered below.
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
    /// Runs a pass over the changed trees after every new snapshot or finished job, and a pass over all trees
    /// periodically. A pass renews the signing times and starts lookup jobs.
    async fn watch(self: Arc<Self>, mut changes: watch::Receiver<u32>) {
        let mut clock_adjustments = self.app.clock.subscribe();
        let mut next_pass = Instant::now() + FULL_PASS_INTERVAL;
        // The zones as the previous pass saw them. A pass visits only the zones that differ from these.
        let mut seen_zones = Arc::<PrimaryZones>::default();
        let mut tsig_keys = self.app.keys.load_full();
        let mut running: HashSet<JobId> = HashSet::new();
        let (done_tx, mut done_rx) = mpsc::channel(MAX_LOOKUPS);
        // Start the first pass at once.
        changes.mark_changed();
        loop {
            let mut scope = LookupScope::New;
            let mut finished: Vec<JobId> = Vec::new();
            tokio::select! {
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                _ = done_rx.recv_many(&mut finished, MAX_LOOKUPS) => {}
                _ = clock_adjustments.changed() => scope = LookupScope::All,
                () = tokio::time::sleep_until(next_pass) => {
                    scope = LookupScope::All;
                    next_pass = Instant::now() + FULL_PASS_INTERVAL;
                }
            }

            // A new TSIG key or catalog may make any zone transferable. Forgetting `seen_zones` makes this
            // pass visit all zones.
            let old_keys = std::mem::replace(&mut tsig_keys, self.app.keys.load_full());
            let keys_changed = !Arc::ptr_eq(&old_keys, &tsig_keys);
            if scope == LookupScope::All || keys_changed || self.has_new_catalog(&seen_zones) {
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
                if let Err(error) = self.renew_signatures(&id, scope).await {
                    tracing::warn!(
                        ?id,
                        error = error.message,
                        "cannot renew the signatures for secondaries; will retry"
                    );
                }
                if !self.needs_lookups(&id, scope).await {
                    continue;
                }
                let is_new_job = running.insert(JobId {
                    tree: id.clone(),
                    scope,
                });
                if is_new_job {
                    self.app.tasks.spawn(
                        "alias-targets",
                        Kind::Background,
                        self.clone().run_lookup_job(id, scope, done_tx.clone()),
                    );
                }
            }
            tokio::time::sleep(DEBOUNCE_INTERVAL).await;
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
    async fn renew_signatures(&self, id: &TreeId, scope: LookupScope) -> Result<(), ApiError> {
        let now_s = self.app.clock.now_s();
        // Move the signing time backwards only in the periodic pass. Otherwise servers whose clocks differ
        // would overwrite each other's time in a tight loop.
        let is_due = |tree: &Snapshot| {
            tree.is_resigning_due(now_s)
                || (scope == LookupScope::All && tree.is_signing_time_in_future(now_s))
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

    async fn needs_lookups(&self, id: &TreeId, scope: LookupScope) -> bool {
        let Some(tree) = id.load(&self.context) else {
            return false;
        };
        // The periodic pass resolves the stored targets again, and drops those that no ALIAS names any more.
        let is_refresh =
            scope == LookupScope::All && tree.inputs().is_some_and(|inputs| !inputs.targets.is_empty());
        let zone = id.zone(&self.context);
        if !is_refresh && tree.aliases().next().is_none() {
            return false;
        }
        // Stored addresses are used only for transfers and for zones that serve their NSEC or NSEC3 chain.
        let serves_chain = zone.as_ref().is_some_and(|zone| zone.head.serves_chain());
        let is_used = serves_chain || self.context.may_be_transferred(zone.as_deref());
        is_used && (is_refresh || inputs::has_new_targets(tree).await)
    }

    /// Resolves the tree's targets, stores their addresses, and reports the end of the job on `done_tx`.
    async fn run_lookup_job(
        self: Arc<Self>,
        id: TreeId,
        scope: LookupScope,
        done_tx: mpsc::Sender<JobId>,
    ) -> Result<(), TaskError> {
        let work = async {
            let results = self.look_up(&id, scope).await.unwrap_or_default();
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
                    scope,
                })
                .await
        };
        tokio::select! {
            () = self.app.tasks.stopping() => Ok(()),
            _ = work => Ok(()),
        }
    }

    /// Resolves the tree's targets in `scope`. Returns `None` if the tree is no longer served or has no
    /// inputs.
    async fn look_up(&self, id: &TreeId, scope: LookupScope) -> Option<LookupResults> {
        let tree = id.load(&self.context)?;
        // The targets of a private zone are resolved as they would be for a VM of the owning project.
        let guest = id
            .zone(&self.context)
            .filter(|zone| zone.is_private())
            .map(|zone| Guest {
                zone: zone.served.owner.clone(),
                // Network 0 is the shared network, not a private one.
                network: 0,
            });
        let known_targets = &tree.inputs()?.targets;
        let mut names = tree.external_targets();
        if let Some(first) = names.get(MAX_TARGETS) {
            tracing::warn!(?id, %first, "more than {MAX_TARGETS} external ALIAS targets; secondaries get no addresses for the rest");
        }
        names.truncate(MAX_TARGETS);
        names.retain(|name| scope == LookupScope::All || !known_targets.contains_key(name));

        let permits = match scope {
            LookupScope::New => &self.new_target_permits,
            LookupScope::All => &self.periodic_permits,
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
            (new != old).then_some(new)
        };
        if let Some(zone) = id.zone(&self.context) {
            // A primary zone keeps its inputs in its head, the entry with its serial and options. The signing
            // time is derived from the time of the last serial change. Returning `true` raises the serial, so
            // only the targets need to be set.
            let change = |head: &mut Head| {
                let Some(new) = apply_edit(head.inputs()) else {
                    return Ok(false);
                };
                head.set_targets(&new.targets);
                Ok(true)
            };
            self.app.change_head(&zone, NameGuard::Skip, &change).await?;
        } else if *id == TreeId::BuiltIn {
            // The inputs of the built-in zones have a key of their own.
            let stored = self.app.store.get(inputs::KEY).await.map_err(store_error)?;
            // An absent key has the revision 0.
            let (revision, old) = stored
                .map(|kv| (kv.mod_revision, inputs::parse(&kv.value)))
                .unwrap_or_default();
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
