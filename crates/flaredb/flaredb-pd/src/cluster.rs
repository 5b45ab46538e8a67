//! The cluster state that the leader holds in memory, and the records from which it is loaded.
//!
//! The *rules* are each database's access and quotas. The leader sends them to the stores, which keep a copy.
//! The records are kept in Chainfire. Restoring Chainfire from a backup gives it a new cluster ID and rolls
//! the records back, so they are then *reconciled*: corrected from the newer rules that the stores report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flaredb_core::keys::KeyspaceId;
use flaredb_core::map::RegionMap;
use flaredb_core::safepoint::{self, Barrier};
use tokio::time::Instant;

/// A store that has sent no heartbeat for this long is not assigned new replicas or leaders.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// The persistent record of a store. Only add fields, with new tags.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct StoreRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// Random ID of the store's data directory. A store that lost its disk counts as a new store.
    #[prost(fixed64, tag = "3")]
    pub(crate) disk: u64,
    #[prost(string, tag = "4")]
    pub(crate) address: String,
    #[prost(string, tag = "5")]
    pub(crate) zone: String,
    #[prost(bool, tag = "6")]
    pub(crate) draining: bool,
    /// A recovery has given the store up. Its record is removed once no region lists it.
    #[prost(bool, tag = "7")]
    pub(crate) lost: bool,
}

/// The persistent record of the cluster itself.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct ClusterRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// Whether the initial regions exist.
    #[prost(bool, tag = "2")]
    pub(crate) bootstrapped: bool,
    /// Names of the stores that were most recently removed along with their nodes. Removing one of them again
    /// succeeds and does nothing.
    #[prost(string, repeated, tag = "50")]
    pub(crate) retired: Vec<String>,
}

/// The lifecycle stage of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Stage {
    Enabled = 0,
    /// Access is revoked, and the keys are being erased.
    Deleting = 1,
    /// The keys are erased. The record remains, so that the keyspace ID is never reused.
    Gone = 2,
}

/// The persistent record of a tenant database. Only add fields, with new tags.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct DatabaseRecord {
    #[prost(uint32, tag = "1")]
    pub(crate) id: u32,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(enumeration = "Stage", tag = "3")]
    pub(crate) stage: i32,
    /// Additional certificate identities that may access the database.
    #[prost(string, repeated, tag = "4")]
    pub(crate) identities: Vec<String>,
    /// The size quota. For both quotas, 0 means no limit.
    #[prost(uint64, tag = "5")]
    pub(crate) quota_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) quota_rps: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) created_at_ms: u64,
    #[prost(message, optional, tag = "8")]
    pub(crate) project: Option<ProjectRecord>,
    /// Part of the identity in client certificates. Changing it revokes them.
    #[prost(uint64, tag = "9")]
    pub(crate) generation: u64,
    /// How long overwritten versions stay readable. 0 selects the placement driver's setting. Any other value
    /// needs version 2 of the storage format.
    #[prost(uint64, tag = "10")]
    pub(crate) gc_life_time_s: u64,
    #[prost(btree_map = "string, string", tag = "11")]
    pub(crate) labels: BTreeMap<String, String>,
    /// The keyspace was found on the stores without a record. Its stage is `Gone` until it is adopted or
    /// deleted.
    #[prost(bool, tag = "20")]
    pub(crate) orphan: bool,
    /// ID of the Chainfire cluster in which the operator last changed the record, or 0 if unknown. It tells a
    /// change made after a restore from a record that came from the backup.
    #[prost(fixed64, tag = "21")]
    pub(crate) changed_in_cluster: u64,
    /// The first revision of the rules that includes that change, or 0 if unknown.
    #[prost(uint64, tag = "22")]
    pub(crate) changed_at_revision: u64,
}

impl DatabaseRecord {
    /// Returns the database's own GC life time, if it has one and is enabled.
    pub(crate) fn custom_gc_life_time_s(&self) -> Option<u64> {
        let has_own_life_time = self.gc_life_time_s > 0;
        (has_own_life_time && self.stage() == Stage::Enabled).then_some(self.gc_life_time_s)
    }
}

/// The project that a database belongs to.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct ProjectRecord {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
}

/// The persistent record of a barrier (a service safe point), which keeps the versions visible at `ts` from
/// being collected. Only add fields, with new tags.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct BarrierRecord {
    #[prost(string, tag = "1")]
    pub(crate) service: String,
    /// If set, the barrier applies to all keyspaces. Otherwise it applies to those in `keyspaces`.
    #[prost(bool, tag = "2")]
    pub(crate) all_keyspaces: bool,
    #[prost(uint32, repeated, tag = "3")]
    pub(crate) keyspaces: Vec<u32>,
    #[prost(uint64, tag = "4")]
    pub(crate) ts: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) expires_at_ms: u64,
}

impl BarrierRecord {
    fn barrier(&self) -> Barrier {
        let keyspaces = if self.all_keyspaces {
            None
        } else {
            Some(self.keyspaces.iter().copied().map(KeyspaceId).collect())
        };
        Barrier {
            keyspaces,
            ts: self.ts,
            ends_at_ms: self.expires_at_ms,
        }
    }
}

/// The record by which a restore is detected. It names the Chainfire cluster in which the other records were
/// written, and tracks their reconciliation with the stores.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct RestoreRecord {
    /// The version of this record's format.
    #[prost(uint32, tag = "1")]
    pub(crate) version: u32,
    /// ID of the Chainfire cluster.
    #[prost(fixed64, tag = "2")]
    pub(crate) chainfire_cluster_id: u64,
    #[prost(enumeration = "Origin", tag = "3")]
    pub(crate) origin: i32,
    /// Stores that have reported their rules, or were removed, in this Chainfire cluster.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) reconciled_stores: Vec<u64>,
    /// The highest revision of the rules that any store has reported from before the restore.
    #[prost(uint64, tag = "5")]
    pub(crate) newest_rules_revision: u64,
}

/// Where the records came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Origin {
    /// They were first written in this Chainfire cluster.
    Fresh = 0,
    /// An older release wrote them, so it is unknown whether they were restored.
    Unknown = 1,
    Restored = 2,
}

/// A store's record and the contents of its last heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    pub(crate) record: StoreRecord,
    pub(crate) last_heartbeat: Option<Instant>,
    /// The store has announced that it is shutting down.
    pub(crate) stopping: bool,
    pub(crate) replicas: u32,
    pub(crate) used_bytes: u64,
    pub(crate) available_bytes: u64,
    /// The feature level of the store's release. 0 until its first heartbeat.
    pub(crate) feature_level: u32,
    /// The revision of the rules that the store enforces.
    pub(crate) rules_revision: u64,
    /// The store splits a region that exceeds this size or `region_max_keys`.
    pub(crate) region_max_bytes: u64,
    pub(crate) region_max_keys: u64,
}

impl Store {
    /// Whether the store has sent a heartbeat recently.
    pub(crate) fn is_alive(&self) -> bool {
        self.last_heartbeat
            .is_some_and(|received_at| received_at.elapsed() < HEARTBEAT_TIMEOUT)
    }
}

/// A report that no transaction that started at or before `until` holds a lock in a region.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SettledReport {
    /// The region's epoch version, which identifies the boundaries that the report covers.
    version: u64,
    until: u64,
}

/// The leader's view of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) record: ClusterRecord,
    pub(crate) stores: BTreeMap<u64, Store>,
    pub(crate) regions: RegionMap,
    /// The garbage collection safe point common to all keyspaces. No keyspace's safe point is earlier.
    pub(crate) gc_safe_point: u64,
    /// Safe points of individual keyspaces. They apply only where they are later than the common one.
    pub(crate) gc_safe_points: BTreeMap<KeyspaceId, u64>,
    /// Barriers that hold back the safe points, by their key in Chainfire (without the prefix).
    pub(crate) barriers: BTreeMap<String, BarrierRecord>,
    /// How far each region is settled (free of old locks), by region ID.
    pub(crate) settled: BTreeMap<u64, SettledReport>,
    /// Regions whose scheduling is suspended, and until when. This is not persisted, so a new leader resumes
    /// scheduling them.
    pub(crate) suspended_regions: BTreeMap<u64, Instant>,
    /// Tenant databases, including deleted ones.
    pub(crate) databases: BTreeMap<KeyspaceId, DatabaseRecord>,
    /// Index from a certificate identity to the databases that it may access.
    pub(crate) access_index: BTreeMap<String, BTreeSet<KeyspaceId>>,
    /// Databases that have been split off into their own regions, and can therefore be used.
    pub(crate) ready: BTreeSet<KeyspaceId>,
    /// Databases that have reached their size quota.
    pub(crate) full: BTreeSet<KeyspaceId>,
    /// Revision of the rules. It increases with every change, also across leaders.
    pub(crate) rules_revision: u64,
    /// The revision of the rules when this leader was elected.
    pub(crate) first_rules_revision: u64,
    pub(crate) restore: RestoreRecord,
}

impl Cluster {
    /// Returns the stores for the initial regions, or `None` if too few have joined.
    pub(crate) fn first_stores(&self, replicas: usize) -> Option<Vec<u64>> {
        let ids: Vec<u64> = self.stores.keys().copied().take(replicas).collect();
        (!ids.is_empty() && ids.len() >= replicas).then_some(ids)
    }

    /// The safe point of a keyspace.
    pub(crate) fn safe_point(&self, keyspace: KeyspaceId) -> u64 {
        let keyspace_safe_point = self.gc_safe_points.get(&keyspace).copied().unwrap_or(0);
        keyspace_safe_point.max(self.gc_safe_point)
    }

    /// Returns how long a keyspace's old versions stay readable. For `None` (all keyspaces), returns the
    /// longest such time.
    pub(crate) fn gc_life_ms(&self, keyspace: Option<KeyspaceId>, default_ms: u64) -> u64 {
        let custom_life_ms =
            |record: &DatabaseRecord| record.custom_gc_life_time_s().map(|s| s.saturating_mul(1_000));
        match keyspace {
            Some(id) => self
                .databases
                .get(&id)
                .and_then(custom_life_ms)
                .unwrap_or(default_ms),
            None => self
                .databases
                .values()
                .filter_map(custom_life_ms)
                .fold(default_ms, u64::max),
        }
    }

    /// Returns the earliest active barrier on a keyspace's safe point, or on the common safe point for
    /// `None`.
    pub(crate) fn earliest_barrier(
        &self,
        keyspace: Option<KeyspaceId>,
        now_ms: u64,
    ) -> Option<&BarrierRecord> {
        let active = self
            .barriers
            .values()
            .filter(|record| record.barrier().holds_back(keyspace, now_ms));
        active.min_by_key(|record| record.ts)
    }

    /// Returns the timestamp up to which a keyspace's versions may be collected. A region without a report
    /// for its current boundaries counts as settled only up to 0, which prevents any collection.
    pub(crate) fn collectable(&self, keyspace: KeyspaceId) -> u64 {
        let settled_until = |region: u64| match self.settled.get(&region) {
            Some(report) if self.is_current_version(region, report.version) => report.until,
            _ => 0,
        };
        safepoint::collectable_ts(&self.regions, keyspace, settled_until)
    }

    fn is_current_version(&self, region: u64, version: u64) -> bool {
        self.regions
            .get(region)
            .is_some_and(|entry| entry.region.epoch.version == version)
    }

    /// Records that a region is settled up to `until`.
    ///
    /// A report is valid only for the boundaries that the region had in `version`. A report for any other
    /// version is ignored, because a range that was split off or merged in may still hold older locks.
    pub(crate) fn settle(&mut self, region: u64, version: u64, until: u64) {
        if !self.is_current_version(region, version) {
            return;
        }
        let report = self.settled.entry(region).or_default();
        if report.version == version {
            report.until = until.max(report.until);
        } else {
            *report = SettledReport { version, until };
        }
    }

    /// Looks up a keyspace by name. Returns `None` for a database that is not ready yet.
    pub(crate) fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        let keyspaces = self.keyspaces();
        let (_, id) = keyspaces.into_iter().find(|(candidate, _)| candidate == name)?;
        let is_tenant_database = self.databases.contains_key(&id);
        if is_tenant_database && !self.ready.contains(&id) {
            return None;
        }
        Some(id)
    }

    /// Returns the reported requests per second to the regions that a store leads.
    pub(crate) fn load(&self, store: u64) -> u64 {
        let led_regions = self.regions.iter().filter(|entry| entry.leader == store);
        led_regions.map(|entry| entry.load).sum()
    }

    /// How many regions a store leads, as reported.
    pub(crate) fn leaders(&self, store: u64) -> u32 {
        let count = self.regions.iter().filter(|entry| entry.leader == store).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::keys::DEFAULT;
    use flaredb_core::map::Entry;
    use flaredb_core::region::initial_layout;

    use super::*;

    /// The key `k` in the transactional range of the keyspace `DEFAULT`, whose prefix is `x\0\0\0`.
    const TXN_KEY: &[u8] = b"x\0\0\0k";

    /// Returns a cluster with the initial regions of the keyspace `DEFAULT`, at epoch version 1.
    fn cluster_with_initial_regions() -> Cluster {
        let mut cluster = Cluster::default();
        for region in initial_layout(&[DEFAULT], &[1], 1) {
            cluster.regions.load(region);
        }
        cluster
    }

    #[test]
    fn the_common_safe_point_waits_for_the_longest_life_time() {
        let mut cluster = Cluster::default();
        for (id, gc_life_time_s, stage) in [
            (3, 9, Stage::Enabled),
            (4, 1, Stage::Enabled),
            (5, 99, Stage::Gone),
        ] {
            cluster.set_database(DatabaseRecord {
                id,
                gc_life_time_s,
                stage: stage.into(),
                ..DatabaseRecord::default()
            });
        }
        let default_ms = 5_000;
        let life_ms = |id: Option<u32>| cluster.gc_life_ms(id.map(KeyspaceId), default_ms);
        // Database 5 is gone, so database 3 has the longest life time.
        assert_eq!(life_ms(None), 9_000);
        assert_eq!(life_ms(Some(0)), default_ms);
        assert_eq!(life_ms(Some(3)), 9_000);
        assert_eq!(life_ms(Some(4)), 1_000);
    }

    #[test]
    fn report_from_an_unknown_split_is_ignored() {
        let mut cluster = cluster_with_initial_regions();
        let parent = cluster.regions.find(TXN_KEY).unwrap().region.clone();
        let new_region_id = 99;
        let (low, high) = parent.split(b"x\0\0\0m", new_region_id).unwrap();
        cluster.settle(parent.id, parent.epoch.version, 5);
        assert_eq!(cluster.collectable(DEFAULT), 5);

        // The lower half has no old locks, but the upper half, which is not in the map yet, may have some.
        cluster.settle(low.id, low.epoch.version, 9);
        assert_eq!(cluster.collectable(DEFAULT), 5);

        // Once both halves are in the map, each must be settled, and the lower timestamp applies.
        for region in [&low, &high] {
            cluster.regions.apply_report(Entry {
                region: region.clone(),
                ..Entry::default()
            });
        }
        cluster.settle(low.id, low.epoch.version, 9);
        assert_eq!(cluster.collectable(DEFAULT), 0);
        cluster.settle(high.id, high.epoch.version, 7);
        assert_eq!(cluster.collectable(DEFAULT), 7);
    }

    #[test]
    fn region_must_be_settled_again_after_its_boundaries_change() {
        let mut cluster = cluster_with_initial_regions();
        let mut region = cluster.regions.find(TXN_KEY).unwrap().region.clone();
        let id = region.id;
        cluster.settle(id, 1, 9);
        assert_eq!(cluster.collectable(DEFAULT), 9);

        // A new version voids the report, and a late report for version 1 is ignored.
        region.epoch.version = 2;
        cluster.regions.load(region);
        assert_eq!(cluster.collectable(DEFAULT), 0);
        cluster.settle(id, 2, 5);
        assert_eq!(cluster.collectable(DEFAULT), 5);
        cluster.settle(id, 1, 9);
        assert_eq!(cluster.collectable(DEFAULT), 5);
    }
}
