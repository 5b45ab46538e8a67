//! Refreshes the values that outbound zone transfers need besides the records: the signing time once a day,
//! and the addresses of external ALIAS targets once a minute.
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
    render::{Inputs, MAX_ADDRESSES, MAX_TARGETS},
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

use super::app::{App, store_error};

const PERIOD: Duration = Duration::from_secs(60);
const GATHER: Duration = Duration::from_millis(20);
const RETRY: Duration = Duration::from_secs(5);
/// Maximum number of concurrent target lookups in each [`Scope`].
const MAX_LOOKUPS: usize = 32;
const MAX_LOOKUPS_PER_TREE: usize = 4;
/// Maximum number of addresses stored for all targets of one tree. They then take about as much space as a
/// zone's other metadata may.
const MAX_STORED_ADDRESSES: usize = 1024;

/// Which targets of a tree a job resolves. Each scope has its own semaphore, so that new targets do not queue
/// behind the periodic lookups.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Scope {
    New,
    All,
}

/// The IPv4 and IPv6 addresses of each target. `None` means that the lookup for that family failed.
type Lookups = HashMap<DnsName, [Option<Vec<IpAddr>>; 2]>;

struct Updater {
    app: App,
    shared: SyncArc<ServerContext>,
    /// Indexed by [`Scope`].
    lookups: [Semaphore; 2],
}

/// Runs until shutdown. `changes` is notified of every new snapshot.
pub(crate) async fn run(
    app: App,
    shared: SyncArc<ServerContext>,
    changes: watch::Receiver<u32>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let lookups = [MAX_LOOKUPS; 2].map(Semaphore::new);
    tokio::select! {
        () = tasks.stopping() => {}
        () = Arc::new(Updater { app, shared, lookups }).watch(changes) => {}
    }
    Ok(())
}

/// Returns the tree's current external targets with the addresses from `found`. A target whose lookup failed
/// keeps its previous addresses from `targets`.
fn merge(tree: &Snapshot, mut targets: Targets, found: &Lookups) -> Targets {
    let mut wanted = tree.external_targets();
    wanted.truncate(MAX_TARGETS);
    let per_family = MAX_ADDRESSES.min(MAX_STORED_ADDRESSES / 2 / wanted.len().max(1));
    let entry = |name: DnsName| {
        let old = targets.remove(&name);
        let new = found.get(&name);
        let family = |at: usize| {
            let addresses = new.and_then(|families| families[at].as_ref()).or(old.as_ref());
            addresses
                .into_iter()
                .flatten()
                .filter(move |address| usize::from(address.is_ipv6()) == at)
                .take(per_family)
        };
        (old.is_some() || new.is_some()).then(|| (name, family(0).chain(family(1)).copied().collect()))
    };
    wanted.into_iter().filter_map(entry).collect()
}

impl Updater {
    async fn watch(self: Arc<Self>, mut changes: watch::Receiver<u32>) {
        let mut clock = self.app.clock.moves();
        let mut next_pass = Instant::now() + PERIOD;
        let mut seen = Arc::<PrimaryZones>::default();
        let mut keys = self.app.keys.load_full();
        let mut running = HashSet::new();
        let (done, mut ended) = mpsc::channel(MAX_LOOKUPS);
        changes.mark_changed();
        loop {
            let mut scope = Scope::New;
            let mut finished = Vec::new();
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                _ = ended.recv_many(&mut finished, MAX_LOOKUPS) => {}
                _ = clock.changed() => scope = Scope::All,
                () = tokio::time::sleep_until(next_pass) => {
                    scope = Scope::All;
                    next_pass = Instant::now() + PERIOD;
                }
            }
            // A new key or catalog may make any zone transferable, so reset `seen` to revisit all zones.
            let old_keys = std::mem::replace(&mut keys, self.app.keys.load_full());
            if scope == Scope::All || !Arc::ptr_eq(&old_keys, &keys) || self.has_new_catalog(&seen) {
                seen = Arc::default();
            }
            let mut trees = TreeId::changed(&self.shared, &mut seen, Snapshot::uses_inputs);
            trees.extend(
                finished
                    .into_iter()
                    .filter_map(|job: (TreeId, Scope)| running.take(&job))
                    .map(|(id, _)| id),
            );
            for id in trees {
                if let Err(error) = self.renew_signatures(&id, scope).await {
                    tracing::warn!(
                        ?id,
                        error = error.message,
                        "cannot renew the signatures for secondaries; will retry"
                    );
                }
                if self.needs_lookups(&id, scope).await && running.insert((id.clone(), scope)) {
                    self.app.tasks.spawn(
                        "alias-targets",
                        Kind::Background,
                        self.clone().job(id, scope, done.clone()),
                    );
                }
            }
            tokio::time::sleep(GATHER).await;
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

    async fn renew_signatures(&self, id: &TreeId, scope: Scope) -> Result<(), ApiError> {
        let now_s = self.app.clock.now_s();
        // Move the signing time backwards only in the periodic pass. Otherwise servers whose clocks differ
        // would overwrite each other's time in a tight loop.
        let is_due = |tree: &Snapshot| {
            tree.is_resigning_due(now_s) || (scope == Scope::All && tree.is_signed_early(now_s))
        };
        if !id.load(&self.shared).is_some_and(|tree| is_due(&tree)) {
            return Ok(());
        }
        self.store(id, &|tree, inputs| {
            if is_due(tree) {
                inputs.time_s = now_s
            }
        })
        .await
    }

    async fn needs_lookups(&self, id: &TreeId, scope: Scope) -> bool {
        let Some(tree) = id.load(&self.shared) else {
            return false;
        };
        let is_refresh =
            scope == Scope::All && tree.inputs().is_some_and(|inputs| !inputs.targets.is_empty());
        let zone = id.zone(&self.shared);
        let is_used = (is_refresh || tree.aliases().next().is_some())
            && (zone.as_ref().is_some_and(|zone| zone.head.serves_chain())
                || self.shared.may_be_transferred(zone.as_deref()));
        is_used && (is_refresh || inputs::has_new_targets(tree).await)
    }

    async fn job(
        self: Arc<Self>,
        id: TreeId,
        scope: Scope,
        done: mpsc::Sender<(TreeId, Scope)>,
    ) -> Result<(), TaskError> {
        let work = async {
            let found = self.look_up(&id, scope).await.unwrap_or_default();
            let edit = |tree: &Snapshot, inputs: &mut Inputs| {
                inputs.targets = merge(tree, std::mem::take(&mut inputs.targets), &found)
            };
            if let Err(error) = self.store(&id, &edit).await {
                tracing::warn!(
                    ?id,
                    error = error.message,
                    "cannot store the addresses of ALIAS targets; will retry"
                );
                tokio::time::sleep(RETRY).await;
            }
            done.send((id.clone(), scope)).await
        };
        tokio::select! {
            () = self.app.tasks.stopping() => Ok(()),
            _ = work => Ok(()),
        }
    }

    async fn look_up(&self, id: &TreeId, scope: Scope) -> Option<Lookups> {
        let tree = id.load(&self.shared)?;
        // Resolve the targets of a private zone as a guest of the owning project would.
        let guest = id
            .zone(&self.shared)
            .filter(|zone| zone.is_private())
            .map(|zone| Guest {
                zone: zone.served.owner.clone(),
                network: 0,
            });
        let known = &tree.inputs()?.targets;
        let mut names = tree.external_targets();
        if let Some(first) = names.get(MAX_TARGETS) {
            tracing::warn!(?id, %first, "more than {MAX_TARGETS} external ALIAS targets; secondaries get no addresses for the rest");
        }
        names.truncate(MAX_TARGETS);
        names.retain(|name| scope == Scope::All || !known.contains_key(name));
        let guest = &guest;
        let look_up = move |name: DnsName| async move {
            let _turn = self.lookups[scope as usize].acquire().await;
            let resolve = |rtype| {
                self.shared
                    .forwarder
                    .target_addresses(name.clone(), rtype, guest.as_ref())
            };
            let (v4, v6) = tokio::join!(resolve(Rtype::A), resolve(Rtype::AAAA));
            if v4.is_none() || v6.is_none() {
                tracing::warn!(target_name = %name, "cannot resolve an ALIAS target; secondaries keep its last addresses");
            }
            (name, [v4, v6])
        };
        Some(
            futures::stream::iter(names)
                .map(look_up)
                .buffer_unordered(MAX_LOOKUPS_PER_TREE)
                .collect()
                .await,
        )
    }

    /// Edits the latest inputs of a tree, and stores them if they change.
    async fn store(
        &self,
        id: &TreeId,
        edit: &(dyn Fn(&Snapshot, &mut Inputs) + Sync),
    ) -> Result<(), ApiError> {
        let edited = |old: Inputs| {
            let mut new = old.clone();
            edit(&id.load(&self.shared)?, &mut new);
            (new != old).then_some(new)
        };
        if let Some(zone) = id.zone(&self.shared) {
            // Only the targets are set here: raising the serial also updates the signing time.
            let change = |head: &mut Head| {
                Ok(edited(head.inputs())
                    .map(|new| head.set_targets(&new.targets))
                    .is_some())
            };
            self.app.change_head(&zone, false, &change).await?;
        } else if *id == TreeId::BuiltIn {
            let found = self.app.store.get(inputs::KEY).await.map_err(store_error)?;
            let (revision, old) = found
                .map(|kv| (kv.mod_revision, inputs::parse(&kv.value)))
                .unwrap_or_default();
            self.app.served(revision).await;
            let Some(new) = edited(old) else { return Ok(()) };
            let value =
                inputs::value(&new).map_err(|error| ApiError::internal("encoding the inputs", error))?;
            // A failed comparison needs no retry: the other server's write triggers the next pass.
            let txn = Txn::new()
                .when([Compare::mod_revision(inputs::KEY).equal(revision)])
                .then([Op::put(inputs::KEY, value)]);
            self.app
                .served(self.app.store.txn(txn).await.map_err(store_error)?.revision)
                .await;
        }
        Ok(())
    }
}
