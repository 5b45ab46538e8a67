//! The single writer of the cluster state, and its ID allocator. The module of each resource adds the
//! handlers for that resource's events.
//!
//! A handler returns a nested result. The outer [`TermError`] is a failure to persist the change and ends the
//! term. The inner [`Status`] rejects only the request.

use std::sync::Arc;

use tonic::Status;

use crate::cluster::StoreRecord;
use crate::storage::{Storage, TermError};
use crate::term::Term;

/// Number of extra IDs that one write to Chainfire reserves.
const ID_RESERVATION_SIZE: u64 = 1_000;
/// Maximum number of IDs per request.
pub(crate) const MAX_IDS: u32 = 10_000;

/// Processes events one at a time, which serializes the changes to the persistent state.
pub(crate) struct StateOwner {
    pub(crate) storage: Storage,
    pub(crate) term: Arc<Term>,
    next_id: u64,
    /// IDs below this limit are reserved in Chainfire and may be issued.
    id_limit: u64,
    pub(crate) gc_life_ms: u64,
}

impl StateOwner {
    pub(crate) fn new(storage: Storage, term: Arc<Term>, next_id: u64, gc_life_ms: u64) -> StateOwner {
        StateOwner {
            storage,
            term,
            next_id,
            id_limit: next_id,
            gc_life_ms,
        }
    }

    /// Allocates `count` consecutive IDs and returns the last. The reservation is persisted first, so a crash
    /// can skip IDs but never reuse them.
    pub(crate) async fn alloc(&mut self, count: u32) -> Result<Result<u64, Status>, TermError> {
        if count == 0 || count > MAX_IDS {
            let message = format!("request between 1 and {MAX_IDS} IDs at a time");
            return Ok(Err(Status::invalid_argument(message)));
        }
        let end = self.next_id + u64::from(count);
        if end > self.id_limit {
            let until = end + ID_RESERVATION_SIZE;
            self.storage.save_id_limit(until).await?;
            self.id_limit = until;
        }
        self.next_id = end;
        Ok(Ok(end - 1))
    }

    /// Persists a store's record if it has changed, and then updates the in-memory state.
    pub(crate) async fn update_store(&mut self, record: StoreRecord) -> Result<(), TermError> {
        let is_unchanged = self
            .term
            .cluster()
            .stores
            .get(&record.id)
            .is_some_and(|s| s.record == record);
        if !is_unchanged {
            self.storage.save_store(&record).await?;
            let id = record.id;
            self.term.cluster().stores.entry(id).or_default().record = record;
        }
        Ok(())
    }
}
