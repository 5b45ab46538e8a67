//! Drains and removes stores.
//!
//! ```text
//!   in use --drain, if enough other stores are alive--> draining --remove, once it has no replicas--> removed
//!      ^--------------------undrain------------------------'
//! ```
//!
//! The scheduler (`flaredb_core::schedule`) moves the replicas.

use flaredb_client::wire::own::{ChangeStoreReply, ChangeStoreRequest, StoreChange};
use tonic::Status;

use crate::cluster::{Cluster, Store, StoreRecord};
use crate::keep::KeepError;
use crate::leader::{Owner, Term};

/// Finds a store by ID or name. A replacement store has the same name as its predecessor; the name then
/// refers to the store that is not responding.
fn find<'a>(term: &Term, cluster: &'a Cluster, wanted: &str) -> Result<&'a Store, String> {
    let named = cluster
        .stores
        .values()
        .filter(|store| store.record.name == wanted || wanted.parse() == Ok(store.record.id));
    let (live, silent): (Vec<_>, Vec<_>) = named.partition(|store| term.seen(store).alive);
    let mut found = if silent.is_empty() { live } else { silent }.into_iter();
    match (found.next(), found.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => Err(format!(
            "there is no store `{wanted}`; `hearth db status` lists them"
        )),
        _ => Err(format!(
            "several stores are named `{wanted}`; use the ID from `hearth db status`"
        )),
    }
}

/// Checks that the change is allowed. Returns the store's record and its number of replicas.
fn judge(term: &Term, request: &ChangeStoreRequest) -> Result<(StoreRecord, usize), String> {
    let cluster = term.cluster();
    let store = find(term, &cluster, &request.store)?;
    let record = &store.record;
    let held = cluster
        .regions
        .iter()
        .filter(|entry| entry.region.replica(record.id).is_some())
        .count();
    let seen = cluster.stores.values().map(|store| term.seen(store));
    let others = seen
        .filter(|s| s.id != record.id && s.alive && !s.draining)
        .count();
    // The replicas on a store that is down add no safety, so that store does not count toward the required
    // number of replicas.
    let in_use = cluster
        .stores
        .values()
        .filter(|store| !store.record.draining)
        .count();
    let counted = in_use.saturating_sub(usize::from(!term.seen(store).alive));
    let name = &record.name;
    let needed = term.replicas_on(counted);
    match request.change() {
        StoreChange::Drain if !record.draining && others < needed => Err(format!(
            "cannot drain `{name}`: regions need {needed} replicas, but only {others} other stores are available; add \
             a store first"
        )),
        StoreChange::Remove if !record.draining || held > 0 => Err(format!(
            "`{name}` is not drained: {held} regions have a replica there; run `hearth db store drain {} --wait`",
            request.store
        )),
        // An unresponsive store is exempt: if the unreported regions were lost with it, they will never be
        // reported.
        StoreChange::Remove if term.seen(store).alive && cluster.unreported_regions() > 0 => Err(format!(
            "cannot remove `{name}` yet: some regions have not reported since a split and may have a replica there; \
             retry in a few seconds"
        )),
        _ => Ok((record.clone(), held)),
    }
}

impl Owner {
    /// Deletes a store's record. The store is first marked as not to be readmitted, so that a crash between
    /// the two writes cannot let it rejoin.
    pub(crate) async fn remove_store(&self, id: u64) -> Result<(), KeepError> {
        self.settle_store(id, 0).await?;
        self.keep.forget_store(id).await?;
        self.term.cluster().stores.remove(&id);
        Ok(())
    }

    pub(crate) async fn change_store(
        &mut self,
        request: ChangeStoreRequest,
    ) -> Result<Result<ChangeStoreReply, Status>, KeepError> {
        if request.change() != StoreChange::Undrain && self.term.cluster().is_retired(&request.store) {
            return Ok(Ok(ChangeStoreReply::default()));
        }
        let (record, held) = match judge(&self.term, &request) {
            Ok(found) => found,
            Err(why) => return Ok(Err(Status::invalid_argument(why))),
        };
        if request.change() == StoreChange::Remove {
            self.remove_store(record.id).await?;
        } else {
            let draining = request.change() == StoreChange::Drain;
            self.note_store(StoreRecord { draining, ..record }).await?;
        }
        let replicas = u32::try_from(held).unwrap_or(u32::MAX);
        Ok(Ok(ChangeStoreReply { replicas }))
    }
}
