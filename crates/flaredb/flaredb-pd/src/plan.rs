//! Feeds the cluster state to the pure scheduler in `flaredb_core::schedule`, and converts its steps into
//! operators. An operator is a command for the store that leads a region, such as "add a replica".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flaredb_client::wire::own::operator::Act;
use flaredb_client::wire::own::{Operator, Planned};
use flaredb_core::map::Entry;
use flaredb_core::schedule::{self, MergeThresholds, ScheduleOptions, Step, StoreView, schedule};
use tokio::time::Instant;

use crate::cluster::{Cluster, HEARTBEAT_TIMEOUT, Store};
use crate::term::Term;

/// Maximum number of steps that one scheduler run produces.
const MAX_OPERATORS: usize = 64;
/// Maximum number of scheduled operators in one heartbeat response. The same limit applies separately to
/// splits.
pub(crate) const MAX_OPERATORS_PER_HEARTBEAT: usize = 4;
/// The feature level from which stores can merge regions.
const MERGE_FEATURE_LEVEL: u32 = 2;
/// Two regions are merged if together they hold less than the maximum region size divided by this.
const MERGE_THRESHOLD_DIVISOR: u64 = 4;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Term {
    /// The clock of `Entry::boundaries_since_ms`: milliseconds since the term began.
    pub(crate) fn now_ms(&self) -> u64 {
        millis(self.started_at.elapsed())
    }

    /// Returns the scheduler's view of a store. For a store that has sent no heartbeat in this term, the
    /// silence is counted from the start of the term.
    pub(crate) fn store_view(&self, store: &Store) -> StoreView {
        let heartbeat_age = store.last_heartbeat.unwrap_or(self.started_at).elapsed();
        StoreView {
            id: store.record.id,
            alive: heartbeat_age < HEARTBEAT_TIMEOUT && !store.stopping,
            draining: store.record.draining,
            // Only the scheduler needs the zone; `plan` fills it in.
            zone: 0,
            dead: heartbeat_age >= self.settings.dead_after,
        }
    }

    /// Returns the lowest feature level among the stores that are not dead. A store's feature level says
    /// which commands its release understands.
    pub(crate) fn min_feature_level(&self, cluster: &Cluster) -> u32 {
        let stores = cluster
            .stores
            .values()
            .filter(|store| !self.store_view(store).dead);
        stores.map(|store| store.feature_level).min().unwrap_or(0)
    }

    /// Returns the thresholds below which two regions are merged, or `None` if merging is disabled or not
    /// supported by every store.
    fn merge_thresholds(&self, cluster: &Cluster) -> Option<MergeThresholds> {
        let min_age_ms = millis(self.settings.merge_after);
        let stores = cluster
            .stores
            .values()
            .filter(|store| !self.store_view(store).dead);
        let bytes = stores.clone().map(|store| store.region_max_bytes).min()?;
        let keys = stores.map(|store| store.region_max_keys).min()?;
        if min_age_ms == 0 || self.min_feature_level(cluster) < MERGE_FEATURE_LEVEL {
            return None;
        }
        Some(MergeThresholds {
            max_bytes: bytes / MERGE_THRESHOLD_DIVISOR,
            max_keys: keys / MERGE_THRESHOLD_DIVISOR,
            min_age_ms,
        })
    }

    /// Returns the target number of replicas per region. Dead stores count until they are drained; otherwise
    /// losing a store would lower the target and remove replicas.
    pub(crate) fn replicas(&self, cluster: &Cluster) -> usize {
        self.target_replicas_for(
            cluster
                .stores
                .values()
                .filter(|store| !store.record.draining)
                .count(),
        )
    }

    /// Returns the target number of replicas for a cluster with this many stores. An even number adds no
    /// availability, but with two stores a second replica survives the loss of a disk.
    pub(crate) fn target_replicas_for(&self, stores: usize) -> usize {
        let useful_replicas = match stores {
            0 => 1,
            2 => 2,
            even if even.is_multiple_of(2) => even - 1,
            odd => odd,
        };
        self.settings.replicas.min(useful_replicas)
    }

    fn plan(&self, cluster: &Cluster) -> Vec<schedule::Operator> {
        let stores = || cluster.stores.values();

        // The scheduler identifies zones by number. Any numbers will do, provided that they are distinct.
        let zones: BTreeMap<&str, usize> = stores().map(|s| s.record.zone.as_str()).zip(0..).collect();
        let view = |store: &Store| StoreView {
            zone: zones[store.record.zone.as_str()],
            ..self.store_view(store)
        };
        let store_views: Vec<StoreView> = stores().map(view).collect();
        let entries: Vec<&Entry> = cluster.regions.iter().collect();
        let now = Instant::now();
        let suspended = cluster
            .suspended_regions
            .iter()
            .filter(|(_, until)| **until > now);
        let options = ScheduleOptions {
            replicas: self.replicas(cluster),
            merge: self.merge_thresholds(cluster),
            excluded_regions: suspended.map(|(region, _)| *region).collect::<BTreeSet<u64>>(),
            now_ms: self.now_ms(),
            max_operators: MAX_OPERATORS,
        };
        schedule(&store_views, &entries, &options)
    }

    /// Returns the planned steps for display, followed by the regions whose scheduling is suspended. For such
    /// a region, `what` is empty and `held_s` is the remaining time; for a step, `held_s` is 0.
    pub(crate) fn planned(&self, cluster: &Cluster) -> Vec<Planned> {
        let now = Instant::now();
        let suspended = cluster.suspended_regions.iter().map(|(region, until)| Planned {
            region: *region,
            what: String::new(),
            held_s: u32::try_from(until.saturating_duration_since(now).as_secs()).unwrap_or(u32::MAX),
        });
        let steps = self.plan(cluster).into_iter().map(|operator| Planned {
            region: operator.region,
            what: operator.step.to_string(),
            held_s: 0,
        });
        steps
            .chain(suspended.filter(|planned| planned.held_s > 0))
            .collect()
    }

    /// Returns the operators for the regions that `store` leads. They are recomputed for every heartbeat, so
    /// a lost operator is sent again.
    pub(crate) fn operators_for_store(&self, cluster: &Cluster, store: u64) -> Vec<Operator> {
        let store_steps = self.plan(cluster).into_iter().filter(|step| step.leader == store);
        let to_wire_operator = |operator: schedule::Operator| {
            let region = &cluster.regions.get(operator.region)?.region;
            let (act, target_store) = match operator.step {
                Step::TransferLeader(to) => (Act::TransferLeaderTo(to), Some(to)),
                Step::AddLearner(on) => (Act::AddLearnerOn(on), Some(on)),
                Step::Promote(on) => (Act::PromoteOn(on), Some(on)),
                Step::Remove(from) => (Act::RemoveFrom(from), Some(from)),
                Step::MergeInto(neighbour) => (Act::MergeInto(neighbour), None),
            };
            let address = target_store
                .and_then(|id| cluster.stores.get(&id))
                .map(|target| target.record.address.clone());
            Some(Operator {
                region: operator.region,
                conf_ver: region.epoch.conf_ver,
                version: region.epoch.version,
                act: Some(act),
                address: address.unwrap_or_default(),
                // Only a split needs an ID for a new region.
                id: 0,
            })
        };
        store_steps
            .filter_map(to_wire_operator)
            .take(MAX_OPERATORS_PER_HEARTBEAT)
            .collect()
    }
}
