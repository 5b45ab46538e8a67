//! Stores are taken out in good order.
//!
//! ```text
//!   in use --drain, if enough others live--> draining --remove, once no region has a replica there--> forgotten
//!      ^----------------undrain-----------------'
//! ```
//! The moving is the plan's (`flaredb_core::schedule`).

use flaredb_client::wire::own::{ChangeStoreReply, ChangeStoreRequest, StoreChange};
use tonic::Status;

use crate::cluster::{Cluster, StoreRecord};
use crate::keep::KeepError;
use crate::leader::{Owner, Term};

/// A store by its number or its name. One that lost its disk came back under the same name, as another store.
fn find<'a>(cluster: &'a Cluster, wanted: &str) -> Result<&'a StoreRecord, String> {
    let records = cluster.stores.values().map(|store| &store.record);
    let mut found = records.filter(|record| record.name == wanted || wanted.parse() == Ok(record.id));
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

/// The store, if the change can be made, and how many replicas it has.
fn judge(term: &Term, request: &ChangeStoreRequest) -> Result<(StoreRecord, usize), String> {
    let cluster = term.cluster();
    let record = find(&cluster, &request.store)?;
    let held = cluster
        .regions
        .iter()
        .filter(|entry| entry.region.replica(record.id).is_some())
        .count();
    let seen = cluster.stores.values().map(|store| term.seen(store));
    let others = seen
        .filter(|s| s.id != record.id && s.alive && !s.draining)
        .count();
    let (name, needed) = (&record.name, term.replicas(&cluster));
    match request.change() {
        StoreChange::Drain if !record.draining && others < needed => Err(format!(
            "cannot drain `{name}`: regions need {needed} replicas, but only {others} other stores are available; add \
             a store first"
        )),
        StoreChange::Remove if !record.draining || held > 0 => Err(format!(
            "`{name}` is not drained: {held} regions have a replica there; run `hearth db store drain {} --wait`",
            request.store
        )),
        _ => Ok((record.clone(), held)),
    }
}

impl Owner {
    pub(crate) async fn change_store(
        &mut self,
        request: ChangeStoreRequest,
    ) -> Result<Result<ChangeStoreReply, Status>, KeepError> {
        let (record, held) = match judge(&self.term, &request) {
            Ok(found) => found,
            Err(why) => return Ok(Err(Status::invalid_argument(why))),
        };
        if request.change() == StoreChange::Remove {
            self.settle_store(record.id, 0).await?;
            self.keep.forget_store(record.id).await?;
            self.term.cluster().stores.remove(&record.id);
        } else {
            let draining = request.change() == StoreChange::Drain;
            self.note_store(StoreRecord { draining, ..record }).await?;
        }
        let replicas = u32::try_from(held).unwrap_or(u32::MAX);
        Ok(Ok(ChangeStoreReply { replicas }))
    }
}
