//! Recovers regions that lost their quorum because stores were permanently lost.
//!
//! Each such region is replaced by a new region with the same key range and a single replica. That replica is
//! on a store that still has the old region's data, if there is one; otherwise it starts empty on any store.
//! Stores learn of these regions when they join (`rebuild.rs` in the store), and the scheduler replicates
//! them again. The new region's higher version makes every later report of the old region stale.

use std::collections::BTreeSet;

use flaredb_client::recovery::{REBUILT_CONF_VER, rebuilt_version};
use flaredb_client::wire::own::{LostRegion, RecoverRegionsReply, RecoverRegionsRequest};
use flaredb_core::map::Entry;
use flaredb_core::region::{Epoch, Region, Replica};
use tonic::Status;

use crate::cluster::{Cluster, HEARTBEAT_TIMEOUT};
use crate::state_owner::StateOwner;
use crate::storage::TermError;

/// Resolves the named stores, which must be unresponsive. Without names, returns all unresponsive stores.
fn lost_stores(cluster: &Cluster, named: &[String]) -> Result<BTreeSet<u64>, Status> {
    let unresponsive = || cluster.stores.values().filter(|store| !store.is_alive());
    if named.is_empty() {
        return Ok(unresponsive().map(|store| store.record.id).collect());
    }
    let find = |name_or_id: &String| {
        let mut records = unresponsive().map(|store| &store.record);
        let matching =
            records.find(|record| record.name == *name_or_id || name_or_id.parse() == Ok(record.id));
        matching.map(|record| record.id).ok_or_else(|| {
            Status::invalid_argument(format!(
                "`{name_or_id}` is not an unresponsive store; `hearth db status` lists the stores"
            ))
        })
    };
    // A retired store was already removed with its machine, so naming it is not an error.
    named
        .iter()
        .filter(|name| !cluster.is_retired(name))
        .map(find)
        .collect()
}

pub(crate) fn has_quorum(region: &Region, lost: &BTreeSet<u64>) -> bool {
    let voters = || region.replicas.iter().filter(|replica| !replica.learner);
    let surviving = voters().filter(|voter| !lost.contains(&voter.store)).count();
    2 * surviving > voters().count()
}

/// Returns the store of the surviving replica that is likely to have the most data.
fn survivor(entry: &Entry, lost: &BTreeSet<u64>) -> Option<u64> {
    // Prefer the last known leader, and then a voter to a learner.
    let replicas = entry.region.replicas.iter();
    replicas
        .filter(|replica| !lost.contains(&replica.store))
        .max_by_key(|replica| (replica.store == entry.leader, !replica.learner))
        .map(|replica| replica.store)
}

/// The planned replacement of a region that lost its quorum.
struct Replacement {
    old: Region,
    /// The store of the surviving replica, if there is one.
    survivor: Option<u64>,
    /// The store that gets the new region.
    store: u64,
}

/// Chooses a store for each region that has no quorum. Fails if the region's survivor is down.
fn plan(cluster: &Cluster, lost: &BTreeSet<u64>, dry_run: bool) -> Result<Vec<Replacement>, Status> {
    let live_stores = cluster.stores.values().filter(|store| store.is_alive());

    // A region without a survivor starts empty on this store, which preferably is not draining.
    let fallback_store = match live_stores.min_by_key(|store| store.record.draining) {
        Some(store) => store.record.id,
        // A dry run creates no replicas, so it needs no running store and the 0 is never used.
        None if dry_run => 0,
        None => {
            return Err(Status::invalid_argument(
                "no store is running; start one with `hearth up`",
            ));
        }
    };
    let without_quorum = cluster
        .regions
        .iter()
        .filter(|entry| !has_quorum(&entry.region, lost));
    let mut replacements = Vec::new();
    for entry in without_quorum {
        let survivor = survivor(entry, lost);
        if let Some(id) = survivor
            && !cluster.stores.get(&id).is_some_and(|store| store.is_alive())
        {
            return Err(Status::invalid_argument(format!(
                "store {id} has a replica of region {} and is not responding; start it, or name it as lost too",
                entry.region.id
            )));
        }
        replacements.push(Replacement {
            old: entry.region.clone(),
            survivor,
            store: survivor.unwrap_or(fallback_store),
        });
    }
    Ok(replacements)
}

impl StateOwner {
    /// Replaces the regions without a quorum, and takes the lost stores out of use. The outer error is a
    /// storage failure, and the inner error a refusal for the client.
    pub(crate) async fn recover_regions(
        &mut self,
        request: RecoverRegionsRequest,
    ) -> Result<Result<RecoverRegionsReply, Status>, TermError> {
        if self.term.started_at.elapsed() < HEARTBEAT_TIMEOUT {
            return Ok(Err(Status::unavailable("the stores have not all reported yet")));
        }
        let (reply, replacements) = {
            let cluster = self.term.cluster();
            let lost = match lost_stores(&cluster, &request.stores) {
                Ok(lost) => lost,
                Err(status) => return Ok(Err(status)),
            };
            let replacements = match plan(&cluster, &lost, request.dry_run) {
                Ok(replacements) => replacements,
                Err(status) => return Ok(Err(status)),
            };
            (describe(&cluster, &lost, &replacements), replacements)
        };
        if request.dry_run {
            return Ok(Ok(reply));
        }

        for Replacement { old, store, .. } in replacements {
            match self.alloc(1).await? {
                Ok(id) => self.replace_region(&old, id, store).await?,
                Err(status) => return Ok(Err(status)),
            }
        }
        for store in &reply.stores {
            self.remove_or_drain_store(*store).await?;
        }
        // The rules (each database's access and quotas) have not changed, but a new revision of them is what
        // makes the stores fetch their new regions.
        self.term.cluster().rules_revision += 1;
        Ok(Ok(reply))
    }

    async fn replace_region(&self, old: &Region, id: u64, store: u64) -> Result<(), TermError> {
        let region = Region {
            id,
            start: old.start.clone(),
            end: old.end.clone(),
            epoch: Epoch {
                conf_ver: REBUILT_CONF_VER,
                version: rebuilt_version(old.epoch.version),
            },
            replicas: vec![Replica {
                store,
                learner: false,
            }],
            ..Region::default()
        };
        self.storage
            .save_regions(std::slice::from_ref(&region), &[old.id])
            .await?;
        tracing::warn!(
            old = old.id,
            new = id,
            store,
            "replaced a region that lost its quorum"
        );
        self.term.cluster().regions.apply_report(Entry {
            region,
            ..Entry::default()
        });
        Ok(())
    }

    /// Removes a lost store, or drains it while regions that kept their quorum still list it.
    async fn remove_or_drain_store(&mut self, id: u64) -> Result<(), TermError> {
        let (record, is_listed) = {
            let cluster = self.term.cluster();
            let record = cluster.stores.get(&id).map(|store| store.record.clone());
            let is_listed = cluster
                .regions
                .iter()
                .any(|entry| entry.region.replica(id).is_some());
            (record, is_listed)
        };
        match record {
            Some(mut record) if is_listed => {
                record.draining = true;
                record.lost = true;
                self.update_store(record).await
            }
            _ => self.remove_store(id).await,
        }
    }

    /// Removes the stores that a recovery has given up, once their regions have moved.
    pub(crate) async fn remove_emptied_lost_stores(&mut self) -> Result<(), TermError> {
        let lost: Vec<u64> = {
            let cluster = self.term.cluster();
            let stores = cluster.stores.values().filter(|store| store.record.lost);
            stores.map(|store| store.record.id).collect()
        };
        for id in lost {
            self.remove_or_drain_store(id).await?;
        }
        Ok(())
    }
}

/// Builds the reply. In it, an empty name stands for no database, and store 0 for no survivor.
fn describe(cluster: &Cluster, lost: &BTreeSet<u64>, replacements: &[Replacement]) -> RecoverRegionsReply {
    let keyspaces = cluster.keyspaces();
    let regions = replacements.iter().map(|Replacement { old, survivor, .. }| {
        let keyspace = old.keyspace().map(|(_, id)| id);
        let database = keyspaces.iter().find(|(_, id)| Some(*id) == keyspace);
        LostRegion {
            region: old.id,
            database: database.map(|(name, _)| name.clone()).unwrap_or_default(),
            survivor: survivor.unwrap_or(0),
        }
    });
    RecoverRegionsReply {
        stores: lost.iter().copied().collect(),
        regions: regions.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(voters: &[u64], learners: &[u64], leader: u64) -> Entry {
        let replicas = voters.iter().chain(learners).map(|store| Replica {
            store: *store,
            learner: learners.contains(store),
        });
        Entry {
            region: Region {
                replicas: replicas.collect(),
                ..Region::default()
            },
            leader,
            ..Entry::default()
        }
    }

    #[test]
    fn only_a_region_without_a_majority_of_voters_is_replaced() {
        let lost = BTreeSet::from([1, 2]);
        assert!(has_quorum(&entry(&[2, 3, 4], &[1], 0).region, &lost));
        assert!(!has_quorum(&entry(&[1, 2, 3], &[4, 5], 0).region, &lost));
        assert!(!has_quorum(&entry(&[2, 3], &[], 0).region, &lost));
    }

    #[test]
    fn survivor_prefers_last_leader_then_voter_then_learner() {
        let lost = BTreeSet::from([1, 2, 3]);
        assert_eq!(survivor(&entry(&[1, 2, 3, 4, 5], &[6], 4), &lost), Some(4));
        assert_eq!(survivor(&entry(&[1, 2, 4], &[6], 1), &lost), Some(4));
        assert_eq!(survivor(&entry(&[1, 2, 3], &[], 1), &lost), None);
    }
}
