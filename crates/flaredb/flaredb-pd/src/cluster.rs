//! The state of one leader's term, as requests see it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flaredb_core::keys::KeyspaceId;
use flaredb_core::map::RegionMap;
use flaredb_core::safepoint::{self, Barrier};
use tokio::time::Instant;

use crate::restore::RestoreRecord;

/// A store that is silent for so long takes no replicas and no leaders.
pub(crate) const SILENT: Duration = Duration::from_secs(5);

/// A store's record. Fields are only added, with new numbers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct StoreRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(fixed64, tag = "3")]
    pub(crate) disk: u64,
    #[prost(string, tag = "4")]
    pub(crate) address: String,
    #[prost(string, tag = "5")]
    pub(crate) zone: String,
    #[prost(bool, tag = "6")]
    pub(crate) draining: bool,
}

/// The cluster's own record.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct ClusterRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(bool, tag = "2")]
    pub(crate) bootstrapped: bool,
    /// The names of the last stores that left with their machines. Giving one up again succeeds and does nothing.
    #[prost(string, repeated, tag = "50")]
    pub(crate) retired: Vec<String>,
}

/// How far a database is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Stage {
    Enabled = 0,
    /// Nobody reaches it; its keys are being removed.
    Deleting = 1,
    Gone = 2,
}

/// A tenant's database. Fields are only added, with new numbers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct DatabaseRecord {
    #[prost(uint32, tag = "1")]
    pub(crate) id: u32,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(enumeration = "Stage", tag = "3")]
    pub(crate) stage: i32,
    #[prost(string, repeated, tag = "4")]
    pub(crate) identities: Vec<String>,
    /// 0: no limit.
    #[prost(uint64, tag = "5")]
    pub(crate) quota_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) quota_rps: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) created_at_ms: u64,
    #[prost(message, optional, tag = "8")]
    pub(crate) project: Option<ProjectRecord>,
    /// Stands in its clients' certificates.
    #[prost(uint64, tag = "9")]
    pub(crate) generation: u64,
    /// 0: the placement driver's setting. Any other value needs version 2 of the format.
    #[prost(uint64, tag = "10")]
    pub(crate) gc_life_time_s: u64,
    /// Found on the stores without a record; its stage is `Gone` until it is adopted or deleted.
    #[prost(bool, tag = "20")]
    pub(crate) orphan: bool,
    /// The Chainfire cluster in which the operator last changed it; 0: not known.
    #[prost(fixed64, tag = "21")]
    pub(crate) changed_in: u64,
    /// The first revision of the rules that has that change; 0: not known.
    #[prost(uint64, tag = "22")]
    pub(crate) changed_at: u64,
}

impl DatabaseRecord {
    /// Its own GC life time, while it is in use.
    pub(crate) fn own_gc_life_time_s(&self) -> Option<u64> {
        (self.gc_life_time_s > 0 && self.stage() == Stage::Enabled).then_some(self.gc_life_time_s)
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

/// What a service keeps from being collected. Fields are only added, with new numbers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct BarrierRecord {
    #[prost(string, tag = "1")]
    pub(crate) service: String,
    /// Of all keyspaces; else of these.
    #[prost(bool, tag = "2")]
    pub(crate) everywhere: bool,
    #[prost(uint32, repeated, tag = "3")]
    pub(crate) keyspaces: Vec<u32>,
    #[prost(uint64, tag = "4")]
    pub(crate) ts: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) ends_at_ms: u64,
}

impl BarrierRecord {
    fn barrier(&self) -> Barrier {
        let keyspaces = self.keyspaces.iter().copied().map(KeyspaceId).collect();
        Barrier {
            keyspaces: (!self.everywhere).then_some(keyspaces),
            ts: self.ts,
            ends_at_ms: self.ends_at_ms,
        }
    }
}

/// A store and what it said last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    pub(crate) record: StoreRecord,
    pub(crate) heard: Option<Instant>,
    /// It said that its process ends.
    pub(crate) stopping: bool,
    pub(crate) replicas: u32,
    pub(crate) used_bytes: u64,
    pub(crate) available_bytes: u64,
    /// What its release understands; 0 as long as it was not heard.
    pub(crate) level: u32,
    /// The revision of the rules that it goes by.
    pub(crate) rules: u64,
    /// It splits regions that hold more.
    pub(crate) region_max_bytes: u64,
    pub(crate) region_max_keys: u64,
}

impl Store {
    /// Whether it was heard lately.
    pub(crate) fn lives(&self) -> bool {
        self.heard.is_some_and(|heard| heard.elapsed() < SILENT)
    }
}

/// Everything that is known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) record: ClusterRecord,
    pub(crate) stores: BTreeMap<u64, Store>,
    pub(crate) regions: RegionMap,
    /// Of all keyspaces; none of theirs is earlier.
    pub(crate) gc_safe_point: u64,
    /// Of single keyspaces, as their users wanted it.
    pub(crate) gc_safe_points: BTreeMap<KeyspaceId, u64>,
    /// What holds them back, by the key that it is kept under.
    pub(crate) barriers: BTreeMap<String, BarrierRecord>,
    /// How far regions are settled, as their leaders said, and in which version.
    pub(crate) settled: BTreeMap<u64, (u64, u64)>,
    /// Regions that are left alone, until when. Not kept: a new leader plans anew.
    pub(crate) held: BTreeMap<u64, Instant>,
    /// Tenants' databases; also those that are gone.
    pub(crate) databases: BTreeMap<KeyspaceId, DatabaseRecord>,
    /// Which of them certificates reach.
    pub(crate) readers: BTreeMap<String, BTreeSet<KeyspaceId>>,
    /// Which have regions of their own.
    pub(crate) ready: BTreeSet<KeyspaceId>,
    /// Which have reached their limit of bytes.
    pub(crate) full: BTreeSet<KeyspaceId>,
    /// Grows with everything that stores have to know of databases, also from leader to leader.
    pub(crate) rules_revision: u64,
    /// The revision of the rules at the start of this term.
    pub(crate) first_rules_revision: u64,
    pub(crate) restore: RestoreRecord,
}

impl Cluster {
    /// The stores of the first regions, once there are enough.
    pub(crate) fn first_stores(&self, replicas: usize) -> Option<Vec<u64>> {
        let ids: Vec<u64> = self.stores.keys().copied().take(replicas).collect();
        (!ids.is_empty() && ids.len() >= replicas).then_some(ids)
    }

    /// The safe point of a keyspace.
    pub(crate) fn safe_point(&self, keyspace: KeyspaceId) -> u64 {
        let own = self.gc_safe_points.get(&keyspace).copied().unwrap_or(0);
        own.max(self.gc_safe_point)
    }

    /// How long the old versions of a keyspace stay readable. `None`: those of all, so the longest time.
    pub(crate) fn gc_life_ms(&self, keyspace: Option<KeyspaceId>, default_ms: u64) -> u64 {
        let own = |record: &DatabaseRecord| record.own_gc_life_time_s().map(|s| s.saturating_mul(1_000));
        match keyspace {
            Some(id) => self.databases.get(&id).and_then(own).unwrap_or(default_ms),
            None => self.databases.values().filter_map(own).fold(default_ms, u64::max),
        }
    }

    /// What holds the safe point of a keyspace (`None`: the one of all) back most.
    pub(crate) fn barrier(&self, keyspace: Option<KeyspaceId>, now_ms: u64) -> Option<&BarrierRecord> {
        let holding = self
            .barriers
            .values()
            .filter(|record| record.barrier().holds(keyspace, now_ms));
        holding.min_by_key(|record| record.ts)
    }

    /// How far the versions of a keyspace may be collected.
    pub(crate) fn collectable(&self, keyspace: KeyspaceId) -> u64 {
        let settled = |region: u64| {
            let known = self.regions.get(region).map(|entry| entry.region.epoch.version);
            let told = self
                .settled
                .get(&region)
                .filter(|(version, _)| Some(*version) == known);
            told.map_or(0, |(_, until)| *until)
        };
        safepoint::collectable(&self.regions, keyspace, settled)
    }

    /// A leader says how far its region is settled. That holds for its borders of then: whatever was split off or merged since has
    /// to be looked at again.
    pub(crate) fn settle(&mut self, region: u64, version: u64, until: u64) {
        let known = self.regions.get(region).map(|entry| entry.region.epoch.version);
        if known == Some(version) {
            let told = self.settled.entry(region).or_default();
            *told = match *told {
                (same, before) if same == version => (version, until.max(before)),
                _ => (version, until),
            };
        }
    }

    /// A keyspace by its name, if it can be used.
    pub(crate) fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        let all = self.keyspaces();
        let found = all.into_iter().find(|(known, _)| known == name)?.1;
        let made = self.databases.contains_key(&found);
        (!made || self.ready.contains(&found)).then_some(found)
    }

    /// Requests a second to the regions that a store leads, as reported.
    pub(crate) fn load(&self, store: u64) -> u64 {
        let led = self.regions.iter().filter(|entry| entry.leader == store);
        led.map(|entry| entry.load).sum()
    }

    /// How many regions a store leads, as reported.
    pub(crate) fn leaders(&self, store: u64) -> u32 {
        let led = self.regions.iter().filter(|entry| entry.leader == store).count();
        u32::try_from(led).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::keys::DEFAULT;
    use flaredb_core::map::Entry;
    use flaredb_core::region::layout;

    use super::*;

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
        let life = |id: Option<u32>| cluster.gc_life_ms(id.map(KeyspaceId), 5_000);
        assert_eq!(
            [None, Some(0), Some(3), Some(4)].map(life),
            [9_000, 5_000, 9_000, 1_000]
        );
    }

    #[test]
    fn a_split_that_is_not_known_yet_settles_nothing() {
        let mut cluster = Cluster::default();
        for region in layout(&[DEFAULT], &[1], 1) {
            cluster.regions.load(region);
        }
        let whole = cluster.regions.find(b"x\0\0\0k").unwrap().region.clone();
        let (low, high) = whole.split(b"x\0\0\0m", 99).unwrap();
        cluster.settle(whole.id, whole.epoch.version, 5);
        assert_eq!(cluster.collectable(DEFAULT), 5);
        // The lower half has no old locks; the upper one, of which the map does not know, may.
        cluster.settle(low.id, low.epoch.version, 9);
        assert_eq!(cluster.collectable(DEFAULT), 5);
        for region in [&low, &high] {
            cluster.regions.take(Entry {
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
    fn a_region_is_settled_anew_after_its_borders_change() {
        let mut cluster = Cluster::default();
        for region in layout(&[DEFAULT], &[1], 1) {
            cluster.regions.load(region);
        }
        let mut region = cluster.regions.find(b"x\0\0\0k").unwrap().region.clone();
        let id = region.id;
        cluster.settle(id, 1, 9);
        assert_eq!(cluster.collectable(DEFAULT), 9);

        region.epoch.version = 2;
        cluster.regions.load(region);
        assert_eq!(cluster.collectable(DEFAULT), 0);
        cluster.settle(id, 2, 5);
        assert_eq!(cluster.collectable(DEFAULT), 5);
        cluster.settle(id, 1, 9);
        assert_eq!(cluster.collectable(DEFAULT), 5);
    }
}
