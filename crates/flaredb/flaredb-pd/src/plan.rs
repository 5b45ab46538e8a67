//! Feeds the cluster state to the pure scheduler in `flaredb_core::schedule`, and converts its steps into
//! operators for the stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flaredb_client::wire::own::operator::Act;
use flaredb_client::wire::own::{Operator, Planned};
use flaredb_core::map::Entry;
use flaredb_core::schedule::{self, Small, Step, StoreView, Wishes, schedule};
use tokio::time::Instant;

use crate::cluster::{Cluster, SILENT, Store};
use crate::leader::Term;

/// Maximum number of steps that one scheduler run produces.
const MAX_OPERATORS: usize = 64;
/// Maximum number of scheduled operators in one heartbeat response. The same limit applies separately to
/// splits.
pub(crate) const MAX_ORDERS: usize = 4;
/// The feature level from which stores can merge regions.
const MERGE_LEVEL: u32 = 2;
/// Two regions are merged if together they hold less than the maximum region size divided by this.
const SMALL: u64 = 4;

/// Scheduling settings from the configuration file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) replicas: usize,
    /// Number of stores that must join before the initial regions are created.
    pub(crate) first_stores: usize,
    /// After this long without a heartbeat, a store's replicas are recreated elsewhere.
    pub(crate) dead_after: Duration,
    /// Regions may be merged once their boundaries have been unchanged for this long. Zero disables merging.
    pub(crate) merge_after: Duration,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Term {
    /// The clock of `Entry::since_ms`: milliseconds since the term began.
    pub(crate) fn now_ms(&self) -> u64 {
        millis(self.began.elapsed())
    }

    /// Returns the scheduler's view of a store. For a store that has sent no heartbeat in this term, the
    /// silence is counted from the start of the term.
    pub(crate) fn seen(&self, store: &Store) -> StoreView {
        let silent = store.heard.unwrap_or(self.began).elapsed();
        StoreView {
            id: store.record.id,
            alive: silent < SILENT && !store.stopping,
            draining: store.record.draining,
            zone: 0,
            dead: silent >= self.settings.dead_after,
        }
    }

    /// Returns the lowest feature level among the stores that are not dead.
    pub(crate) fn level(&self, cluster: &Cluster) -> u32 {
        let living = cluster.stores.values().filter(|store| !self.seen(store).dead);
        living.map(|store| store.level).min().unwrap_or(0)
    }

    /// Returns the thresholds below which two regions are merged, or `None` if merging is disabled or not
    /// supported by every store.
    fn small(&self, cluster: &Cluster) -> Option<Small> {
        let after_ms = millis(self.settings.merge_after);
        let limits = cluster.stores.values().filter(|store| !self.seen(store).dead);
        let (bytes, keys) = limits
            .map(|store| (store.region_max_bytes, store.region_max_keys))
            .reduce(|a, b| (a.0.min(b.0), a.1.min(b.1)))?;
        let small = Small {
            bytes: bytes / SMALL,
            keys: keys / SMALL,
            after_ms,
        };
        (after_ms > 0 && self.level(cluster) >= MERGE_LEVEL).then_some(small)
    }

    /// Returns the target number of replicas per region. Dead stores count until they are drained; otherwise
    /// losing a store would lower the target and remove replicas.
    pub(crate) fn replicas(&self, cluster: &Cluster) -> usize {
        self.replicas_on(
            cluster
                .stores
                .values()
                .filter(|store| !store.record.draining)
                .count(),
        )
    }

    /// Returns the target number of replicas for a cluster with this many stores. An even number adds no
    /// availability, but with two stores a second replica survives the loss of a disk.
    pub(crate) fn replicas_on(&self, stores: usize) -> usize {
        let useful = if stores == 2 {
            2
        } else {
            stores.saturating_sub(1) | 1
        };
        self.settings.replicas.min(useful)
    }

    fn plan(&self, cluster: &Cluster) -> Vec<schedule::Operator> {
        let stores = || cluster.stores.values();
        let zones: BTreeMap<&str, usize> = stores().map(|s| s.record.zone.as_str()).zip(0..).collect();
        let view = |store: &Store| StoreView {
            zone: zones[store.record.zone.as_str()],
            ..self.seen(store)
        };
        let seen: Vec<StoreView> = stores().map(view).collect();
        let entries: Vec<&Entry> = cluster.regions.iter().collect();
        let now = Instant::now();
        let held = cluster.held.iter().filter(|(_, until)| **until > now);
        let wishes = Wishes {
            replicas: self.replicas(cluster),
            merge: self.small(cluster),
            left_alone: held.map(|(region, _)| *region).collect::<BTreeSet<u64>>(),
            now_ms: self.now_ms(),
            limit: MAX_OPERATORS,
        };
        schedule(&seen, &entries, &wishes)
    }

    /// Returns the planned steps for display, followed by the regions whose scheduling is suspended.
    pub(crate) fn planned(&self, cluster: &Cluster) -> Vec<Planned> {
        let now = Instant::now();
        let held = cluster.held.iter().map(|(region, until)| Planned {
            region: *region,
            what: String::new(),
            held_s: u32::try_from(until.saturating_duration_since(now).as_secs()).unwrap_or(u32::MAX),
        });
        let steps = self.plan(cluster).into_iter().map(|operator| Planned {
            region: operator.region,
            what: operator.step.to_string(),
            held_s: 0,
        });
        steps.chain(held.filter(|planned| planned.held_s > 0)).collect()
    }

    /// Returns the operators for the regions that `store` leads. They are recomputed for every heartbeat, so
    /// a lost operator is sent again.
    pub(crate) fn orders(&self, cluster: &Cluster, store: u64) -> Vec<Operator> {
        let own = self.plan(cluster).into_iter().filter(|step| step.leader == store);
        let order = |operator: schedule::Operator| {
            let region = &cluster.regions.get(operator.region)?.region;
            let (act, on) = match operator.step {
                Step::TransferLeader(to) => (Act::TransferLeaderTo(to), to),
                Step::AddLearner(on) => (Act::AddLearnerOn(on), on),
                Step::Promote(on) => (Act::PromoteOn(on), on),
                Step::Remove(from) => (Act::RemoveFrom(from), from),
                Step::MergeInto(target) => (Act::MergeInto(target), 0),
            };
            let address = cluster.stores.get(&on).map(|s| s.record.address.clone());
            Some(Operator {
                region: operator.region,
                conf_ver: region.epoch.conf_ver,
                version: region.epoch.version,
                act: Some(act),
                address: address.unwrap_or_default(),
                id: 0,
            })
        };
        own.filter_map(order).take(MAX_ORDERS).collect()
    }
}
