//! Drains and removes stores.
//!
//! ```text
//!   in use --drain, if enough other stores are alive--> draining --remove, once it has no replicas--> removed
//!      ^--------------------undrain------------------------'
//! ```
//!
//! The scheduler (`flaredb_core::schedule`) moves the replicas. [`Term`] is the in-memory state of the
//! placement driver's current leader.

use flaredb_client::wire::own::{ChangeStoreReply, ChangeStoreRequest, StoreChange};
use tonic::Status;

use crate::cluster::{Cluster, Store, StoreRecord};
use crate::state_owner::StateOwner;
use crate::storage::TermError;
use crate::term::Term;

/// Finds a store by ID or name. A replacement store has the same name as its predecessor. If a name matches
/// both a live and an unresponsive store, the unresponsive store is chosen.
fn find_store<'a>(term: &Term, cluster: &'a Cluster, name_or_id: &str) -> Result<&'a Store, String> {
    let named = cluster
        .stores
        .values()
        .filter(|store| store.record.name == name_or_id || name_or_id.parse() == Ok(store.record.id));
    let (live, unresponsive): (Vec<_>, Vec<_>) = named.partition(|store| term.store_view(store).alive);
    let candidates = if unresponsive.is_empty() {
        live
    } else {
        unresponsive
    };
    match candidates[..] {
        [only] => Ok(only),
        [] => Err(format!(
            "there is no store `{name_or_id}`; `hearth db status` lists them"
        )),
        _ => Err(format!(
            "several stores are named `{name_or_id}`; use the ID from `hearth db status`"
        )),
    }
}

/// Checks that enough other stores are available to take the replicas of `store`.
fn check_can_drain(term: &Term, cluster: &Cluster, store: &Store) -> Result<(), String> {
    let available_stores = cluster
        .stores
        .values()
        .map(|other| term.store_view(other))
        .filter(|other| other.id != store.record.id && other.alive && !other.draining)
        .count();

    // The number of replicas that a region needs depends on the size of the cluster before the drain.
    let mut cluster_size = cluster
        .stores
        .values()
        .filter(|other| !other.record.draining)
        .count();
    if !term.store_view(store).alive {
        // This store already protects no data, so it does not count.
        cluster_size = cluster_size.saturating_sub(1);
    }
    let needed_replicas = term.target_replicas_for(cluster_size);

    if available_stores < needed_replicas {
        let name = &store.record.name;
        return Err(format!(
            "cannot drain `{name}`: regions need {needed_replicas} replicas, but only {available_stores} other stores are \
             available; add a store first"
        ));
    }
    Ok(())
}

/// Checks that the change is allowed. Returns the store's record and its number of replicas.
fn validate_change(term: &Term, request: &ChangeStoreRequest) -> Result<(StoreRecord, usize), String> {
    let cluster = term.cluster();
    let store = find_store(term, &cluster, &request.store)?;
    let record = &store.record;
    let name = &record.name;
    let replica_count = cluster
        .regions
        .iter()
        .filter(|entry| entry.region.replica(record.id).is_some())
        .count();

    if request.change() == StoreChange::Drain && !record.draining {
        check_can_drain(term, &cluster, store)?;
    }
    if request.change() == StoreChange::Remove {
        if !record.draining || replica_count > 0 {
            return Err(format!(
                "`{name}` is not drained: {replica_count} regions have a replica there; run `hearth db store drain {} --wait`",
                request.store
            ));
        }
        // A region that was split off but has not reported yet may have a replica on the store. An
        // unresponsive store is removed anyway, because a region that was lost with it will never report.
        if term.store_view(store).alive && cluster.unreported_regions() > 0 {
            return Err(format!(
                "cannot remove `{name}` yet: some regions have not reported since a split and may have a replica there; \
                 retry in a few seconds"
            ));
        }
    }
    Ok((record.clone(), replica_count))
}

impl StateOwner {
    /// Deletes a store's record.
    ///
    /// If the records come from a backup, a store without a record is taken for one that joined after the
    /// backup, and is admitted again. A removed store must not come back in that way. It is barred before its
    /// record is deleted, so that a crash between the two writes cannot let it rejoin.
    pub(crate) async fn remove_store(&self, id: u64) -> Result<(), TermError> {
        self.bar_from_readmission(id).await?;
        self.storage.delete_store(id).await?;
        self.term.cluster().stores.remove(&id);
        Ok(())
    }

    /// Drains, undrains or removes a store. The outer error is a storage failure, and the inner error a
    /// refusal for the client.
    pub(crate) async fn change_store(
        &mut self,
        request: ChangeStoreRequest,
    ) -> Result<Result<ChangeStoreReply, Status>, TermError> {
        // A store is *retired* if it was removed when its machine left the cluster. There is then nothing left
        // to drain or remove, so the request succeeds.
        if request.change() != StoreChange::Undrain && self.term.cluster().is_retired(&request.store) {
            return Ok(Ok(ChangeStoreReply::default()));
        }
        let (record, replica_count) = match validate_change(&self.term, &request) {
            Ok(validated) => validated,
            Err(message) => return Ok(Err(Status::invalid_argument(message))),
        };
        if request.change() == StoreChange::Remove {
            self.remove_store(record.id).await?;
        } else {
            let draining = request.change() == StoreChange::Drain;
            let lost = record.lost && draining;
            self.update_store(StoreRecord {
                draining,
                lost,
                ..record
            })
            .await?;
        }
        let replicas = u32::try_from(replica_count).unwrap_or(u32::MAX);
        Ok(Ok(ChangeStoreReply { replicas }))
    }
}
