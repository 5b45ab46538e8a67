//! Takes a damaged store out of the cluster. `replica-repair` has the phases.
//!
//! The stopped store has itself drained, so each region's other replicas commit its removal. It then removes
//! its own record. Only after that are its files set aside. It registers as a new store, and the placement
//! driver gives it replicas as it would any other.

use std::collections::BTreeSet;
use std::path::PathBuf;

use flaredb_client::Pd;
use flaredb_client::wire::own::{StatusReply, StoreChange, StoreStatus};
use flaredb_core::region::Region;
use futures::future::join_all;
use hearth_node::damage::{Repair, RepairObstacle, ReplicaIdentity};
use hearth_service::tls::Identity;
use prost::Message;
use replica_repair::Cluster;

use crate::identity;
use crate::merge::PeerClients;
use crate::outbox::Addresses;

/// The other stores, as the placement driver lists them.
#[derive(Clone)]
pub(crate) struct OtherStores {
    pub(crate) pd: Pd,
    pub(crate) identity: Identity,
    pub(crate) dir: PathBuf,
    /// This store's name.
    pub(crate) name: String,
}

impl OtherStores {
    async fn status(&self) -> Result<StatusReply, RepairObstacle> {
        self.pd.status().await.map_err(|_| RepairObstacle::NoMajority)
    }

    /// Finds this store's record. If the identity file is unreadable, that is the newest with this store's name.
    fn own_record<'a>(&self, status: &'a StatusReply, repair: &Repair) -> Option<&'a StoreStatus> {
        let stored_id = identity::read(&self.dir).ok().flatten().map(|file| file.store);
        let known_id = stored_id.or(repair.replaced.map(|replaced| replaced.id));
        let named = status.stores.iter().filter(|store| store.name == self.name);
        named
            .filter(|store| known_id.is_none_or(|id| id == store.store))
            .max_by_key(|store| store.store)
    }

    /// Returns the other stores that respond now, and have found no damage.
    async fn intact_stores(&self, status: &StatusReply, own_id: u64) -> BTreeSet<u64> {
        let addresses = Addresses::default();
        let mut checks = Vec::new();
        for store in status.stores.iter().filter(|store| store.store != own_id) {
            addresses.set(store.store, &store.address);
            let mut peers = PeerClients::new(self.identity.clone(), addresses.clone());
            let id = store.store;
            // The address of a lost store may now belong to its successor.
            let is_silent = store.silent_s.is_none_or(|seconds| seconds > MAX_SILENT_S);
            checks.push(async move { (!is_silent && peers.is_intact(id).await).then_some(id) });
        }
        join_all(checks).await.into_iter().flatten().collect()
    }
}

/// The placement driver takes a store that is silent for longer than this to be down.
const MAX_SILENT_S: u64 = 5;

/// Checks that the `intact` stores are a majority of each region in which `own_id` votes.
fn check_majorities(regions: &[Region], own_id: u64, intact: &BTreeSet<u64>) -> Result<(), RepairObstacle> {
    let mut outcome = Ok(());
    for region in regions {
        let voting = region.replicas.iter().filter(|replica| !replica.learner);
        let voters: Vec<u64> = voting.map(|replica| replica.store).collect();
        if voters == [own_id] {
            return Err(RepairObstacle::OnlyCopy);
        }
        let intact_voters = voters.iter().filter(|voter| intact.contains(voter)).count();
        if voters.contains(&own_id) && 2 * intact_voters <= voters.len() {
            outcome = Err(RepairObstacle::NoMajority);
        }
    }
    outcome
}

impl Cluster for OtherStores {
    async fn assess(&self, repair: &Repair) -> Result<Option<ReplicaIdentity>, RepairObstacle> {
        let status = self.status().await?;
        let Some(own) = self.own_record(&status, repair) else {
            return Ok(None);
        };
        let is_drained_by_operator = own.draining && repair.replaced.is_none();
        if is_drained_by_operator {
            return Err(RepairObstacle::Removed);
        }
        let decoded = status
            .regions
            .iter()
            .map(|entry| Region::decode(entry.region.clone()));
        let regions = decoded
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| RepairObstacle::NoMajority)?;
        let intact = self.intact_stores(&status, own.store).await;
        check_majorities(&regions, own.store, &intact)?;
        Ok(Some(ReplicaIdentity {
            id: own.store,
            is_voter: true,
        }))
    }

    async fn remove(&self, id: u64) -> Result<(), RepairObstacle> {
        if self.status().await?.stores.iter().all(|store| store.store != id) {
            return Ok(());
        }
        let store = id.to_string();
        let pending = |error: flaredb_client::Error| RepairObstacle::Pending {
            step: error.to_string(),
        };
        let replicas = self
            .pd
            .change_store(&store, StoreChange::Drain)
            .await
            .map_err(pending)?;
        if replicas > 0 {
            return Err(RepairObstacle::Pending {
                step: "its regions are moving to the other stores".to_owned(),
            });
        }
        self.pd
            .change_store(&store, StoreChange::Remove)
            .await
            .map_err(pending)?;
        Ok(())
    }

    /// A draining store that runs would help its regions to remove it, and leave them without a quorum.
    async fn cancel_removal(&self, id: u64) -> bool {
        self.pd
            .change_store(&id.to_string(), StoreChange::Undrain)
            .await
            .is_ok()
    }
}

#[cfg(test)]
mod guard_tests {
    use flaredb_core::region::Replica;

    use super::*;

    const OWN_ID: u64 = 1;
    /// The replica on this store is a learner.
    const LEARNER: u64 = 9;

    fn check(regions: &[&[u64]], intact: &[u64]) -> Result<(), RepairObstacle> {
        let replica = |store: &u64| Replica {
            store: *store,
            learner: *store == LEARNER,
        };
        let region = |stores: &&[u64]| Region {
            replicas: stores.iter().map(replica).collect(),
            ..Region::default()
        };
        let regions: Vec<Region> = regions.iter().map(region).collect();
        check_majorities(&regions, OWN_ID, &intact.iter().copied().collect())
    }

    #[test]
    fn a_store_leaves_only_if_each_of_its_regions_has_an_intact_majority() {
        let no_majority = Err(RepairObstacle::NoMajority);
        assert_eq!(check(&[&[1, 2, 3]], &[2, 3]), Ok(()));
        assert_eq!(check(&[&[1, 2, 3], &[4, 5, 6]], &[2, 3]), Ok(()));
        assert_eq!(check(&[&[1, 2, 3]], &[2]), no_majority);
        assert_eq!(check(&[&[1, 2]], &[2]), no_majority);
        assert_eq!(check(&[&[1, 2, 3, LEARNER]], &[2, LEARNER]), no_majority);
        assert_eq!(check(&[&[1, 2, 4], &[1, 2, 3]], &[2, 3]), no_majority);
        assert_eq!(check(&[&[1, LEARNER]], &[LEARNER]), Err(RepairObstacle::OnlyCopy));
    }
}
