//! The store as seen by request handlers: admission checks, linearizable reads, and writes through the Raft
//! log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use flaredb_client::wire::errorpb;
use flaredb_client::wire::kvrpcpb::Context;
use flaredb_client::{LockResolver, Pd};
use flaredb_core::access::Access;
use flaredb_core::keys::{KeyspaceId, Mode};
use flaredb_core::region::Region;
use hearth_service::SyncArc;
use hearth_service::clock::now_s;
use prost::Message;
use raft_host::{HostHandle, ProposeError, ReadError, Role};
use tonic::Status;

use crate::convert;
use crate::handover::WriteGate;
use crate::live_locks::TableSnapshot;
use crate::metrics::Metrics;
use crate::mvcc::Mvcc;
use crate::record::{Command, CommandAction, Outcome};
use crate::registry::RegionRegistry;
use crate::rules::Rules;
use crate::tables::{StorageError, Tables};
use crate::waiters::Waiters;

/// Maximum size of a Raft log entry. Clients keep their batches far smaller.
pub(crate) const MAX_ENTRY_BYTES: usize = flaredb_core::quota::MAX_WRITE_BYTES;

/// One in this many requested keys is sampled for load-based splitting.
const SAMPLE_EVERY: u64 = 16;

/// The reason why a request failed.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The request had no effect. The client should refresh the region's route or back off, and retry.
    Region(Box<errorpb::Error>),
    /// A limit was reached, such as the keyspace's quota. Clients must not retry.
    LimitReached(String),
    /// Any other error, returned as a gRPC status.
    Status(Status),
}

impl From<errorpb::Error> for Refusal {
    fn from(error: errorpb::Error) -> Refusal {
        Refusal::Region(Box::new(error))
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal::Status(status)
    }
}

impl From<StorageError> for Refusal {
    fn from(error: StorageError) -> Refusal {
        tracing::error!(%error, "stored state cannot be read");
        Refusal::Status(match error {
            // A damaged store stops, so the client's retry reaches another replica.
            StorageError::Engine(_) => Status::unavailable(error.to_string()),
            _ => Status::data_loss(error.to_string()),
        })
    }
}

impl From<kv_engine::EngineError> for Refusal {
    fn from(error: kv_engine::EngineError) -> Refusal {
        StorageError::from(error).into()
    }
}

/// A cloneable handle to the store.
#[derive(Clone, Debug)]
pub(crate) struct Store(SyncArc<StoreInner>);

#[derive(Debug)]
pub(crate) struct StoreInner {
    pub(crate) id: u64,
    pub(crate) cluster: u64,
    pub(crate) tables: Tables,
    pub(crate) registry: Arc<RegionRegistry>,
    pub(crate) raft: HostHandle,
    /// Each database's access and quotas.
    pub(crate) rules: Rules,
    pub(crate) pd: Pd,
    pub(crate) txn_resolver: LockResolver,
    pub(crate) metrics: Metrics,
    /// The requests that wait for another transaction's lock.
    pub(crate) waiters: Waiters,
    /// Tracks the writes in flight, and refuses new ones at shutdown.
    pub(crate) writes: WriteGate,
    /// Set once the placement driver has reported that leaders may decide transactions.
    pub(crate) may_decide: AtomicBool,
    /// Number of keys seen in requests, which drives the sampling.
    pub(crate) checked_keys: AtomicU64,
}

impl std::ops::Deref for Store {
    type Target = StoreInner;

    fn deref(&self) -> &StoreInner {
        &self.0
    }
}

/// An engine snapshot, and the region's description in that same snapshot.
pub(crate) struct ReadView {
    pub(crate) snapshot: TableSnapshot,
    pub(crate) region: Region,
}

impl Store {
    pub(crate) fn new(inner: StoreInner) -> Store {
        Store(SyncArc::new(inner))
    }

    /// Returns the current term if this store believes that it leads the region. Otherwise the error holds
    /// the ID of the store that leads it, if known.
    pub(crate) fn leader_term(&self, region: u64) -> Result<u64, Option<u64>> {
        let Some(watch) = self.raft.leader(region) else {
            return Err(None);
        };
        let info = *watch.borrow();
        if info.role == Role::Leader {
            Ok(info.term)
        } else {
            Err(self.leader_hint(info.leader))
        }
    }

    /// Returns the leader that a `NotLeader` error names. This store never names itself, because the client
    /// should try another store.
    fn leader_hint(&self, leader: Option<u64>) -> Option<u64> {
        leader.filter(|id| *id != self.id)
    }

    /// Returns the key mode and keyspace of the region that a request names, if it has a replica here.
    pub(crate) fn keyspace_of(&self, context: Option<&Context>) -> Option<(Mode, KeyspaceId)> {
        let region_id = context?.region_id;
        self.registry.lock().get(&region_id)?.region.keyspace()
    }

    /// Returns the region that a request targets, after checking the cluster and store IDs, authorization,
    /// the rate limit, the region's version and leadership.
    pub(crate) fn admit(
        &self,
        context: Option<&Context>,
        access: &Access,
        mode: Mode,
    ) -> Result<Region, Refusal> {
        let context = context.ok_or_else(|| Status::invalid_argument("the request has no context"))?;

        // A cluster or store ID of 0 means that the client did not set it.
        if context.cluster_id != 0 && context.cluster_id != self.cluster {
            let message = format!(
                "the request is for cluster {}, but this store belongs to {}; restart the client",
                context.cluster_id, self.cluster
            );
            return Err(Status::invalid_argument(message).into());
        }
        let requested_store = context.peer.as_ref().map_or(0, |peer| peer.store_id);
        if requested_store != 0 && requested_store != self.id {
            return Err(convert::store_not_match(requested_store, self.id).into());
        }

        let id = context.region_id;
        let region = self
            .registry
            .get_for_request(id)
            .ok_or_else(|| convert::region_not_found(id))?;
        authorize(&region, access, mode)?;
        self.rules.check_rate_limit(&region, access)?;
        let version = context.region_epoch.map_or(0, |epoch| epoch.version);
        if version != region.epoch.version {
            return Err(self.stale_epoch_error(&region));
        }
        if region.merging.is_some() {
            return Err(convert::busy("the region is being merged").into());
        }

        match self.leader_term(id) {
            Ok(term) => {
                // A term of 0 means that the client did not set it. Being one term behind is tolerated.
                let is_term_stale = context.term != 0 && context.term < term.saturating_sub(1);
                if is_term_stale {
                    return Err(convert::stale_command().into());
                }
            }
            Err(leader) => {
                // A stale read asks for an older version. The current state includes all older versions.
                let may_use_follower = context.replica_read || context.stale_read;
                if !may_use_follower {
                    return Err(convert::not_leader(id, leader).into());
                }
            }
        }
        Ok(region)
    }

    /// Returns an `EpochNotMatch` error with the current region and its right neighbour, which may have been
    /// split off it.
    pub(crate) fn stale_epoch_error(&self, region: &Region) -> Refusal {
        let current = self.registry.get(region.id).unwrap_or_else(|| region.clone());
        let mut regions = vec![current.clone()];
        let right_neighbour = self.registry.matching(|other| other.start == current.end).pop();
        let is_last_region = current.end.is_empty();
        if !is_last_region && let Some(right_neighbour) = right_neighbour {
            regions.push(right_neighbour);
        }
        convert::epoch_not_match(&regions).into()
    }

    /// Fails unless all keys are valid and within the region. Also samples them for load-based splitting.
    pub(crate) fn check_keys<'a>(
        &self,
        region: &Region,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> Result<(), Refusal> {
        for key in keys {
            if !region.contains(key) {
                return Err(convert::key_not_in_region(key, region).into());
            }
            flaredb_core::keys::keyspace_of(key).map_err(|e| Status::invalid_argument(e.to_string()))?;
            self.sample_key(region, key);
        }
        Ok(())
    }

    /// Records one in [`SAMPLE_EVERY`] keys. A busy region is split at the median of its samples.
    fn sample_key(&self, region: &Region, key: &Bytes) {
        let keys_seen = self.checked_keys.fetch_add(1, Ordering::Relaxed);
        if keys_seen.is_multiple_of(SAMPLE_EVERY)
            && let Some(entry) = self.registry.lock().get_mut(&region.id)
        {
            entry.load.sample(key);
        }
    }

    /// Returns a linearizable view of the region: it includes every write acknowledged before the call. Fails
    /// if the region's version changes in the meantime. A read at a timestamp needs [`crate::txn::view_at`].
    pub(crate) async fn read_view(
        &self,
        context: Option<&Context>,
        access: &Access,
        mode: Mode,
    ) -> Result<ReadView, Refusal> {
        let admitted = self.admit(context, access, mode)?;
        self.read_barrier(admitted.id).await?;
        self.snapshot_of(&admitted)
    }

    /// Waits until this store has applied every write to the region that was acknowledged before the call.
    pub(crate) async fn read_barrier(&self, id: u64) -> Result<(), Refusal> {
        match self.raft.read_barrier(id).await {
            Ok(()) => Ok(()),
            Err(ReadError::TimedOut { leader }) => {
                Err(convert::not_leader(id, self.leader_hint(leader)).into())
            }
            Err(ReadError::Busy) => Err(convert::busy("too many pending reads").into()),
            Err(ReadError::NoGroup(_)) => Err(convert::region_not_found(id).into()),
            Err(ReadError::Stopped) => Err(Status::unavailable("the store is shutting down").into()),
        }
    }

    /// Returns a view of the locally applied state, without a read barrier. The region's version is checked
    /// again inside the snapshot, because a split or merge may have been applied since admission.
    pub(crate) fn snapshot_of(&self, admitted: &Region) -> Result<ReadView, Refusal> {
        let id = admitted.id;
        let snapshot = self.tables.snapshot()?;
        let region = self.tables.region_in(&snapshot, id)?;
        match region {
            Some(region) if region.epoch.version == admitted.epoch.version => {
                Ok(ReadView { snapshot, region })
            }
            Some(region) => Err(self.stale_epoch_error(&region)),
            None => Err(convert::region_not_found(id).into()),
        }
    }

    /// Reads the locally applied state of the transaction tables, which may lag behind the log.
    pub(crate) fn read_applied<T>(
        &self,
        read: impl FnOnce(&Mvcc<'_>) -> Result<T, StorageError>,
    ) -> Result<T, Refusal> {
        let snapshot = self.tables.snapshot()?;
        let mvcc = Mvcc::new(&self.tables, &snapshot);
        Ok(read(&mvcc)?)
    }

    /// Proposes a command to the region's log and waits until it has been applied on this store.
    pub(crate) async fn write(&self, region: &Region, action: CommandAction) -> Result<Outcome, Refusal> {
        let command = Command {
            version: region.epoch.version,
            now_s: now_s(),
            action: Some(action),
        };
        let data = Bytes::from(command.encode_to_vec());
        check_write_size(region, data.len())?;
        let Some(_in_flight) = self.writes.enter() else {
            // The store is shutting down. This error makes the client try another replica.
            return Err(convert::not_leader(region.id, None).into());
        };
        let applied = match self.raft.propose(region.id, data).await {
            Ok(applied) => applied,
            Err(ProposeError::NotLeader { leader }) => {
                return Err(convert::not_leader(region.id, self.leader_hint(leader)).into());
            }
            Err(ProposeError::Dropped) => return Err(convert::not_leader(region.id, None).into()),
            Err(ProposeError::Busy) => return Err(convert::busy("too many pending writes").into()),
            Err(ProposeError::TooBig { bytes, .. }) => {
                return Err(convert::too_large(region.id, bytes).into());
            }
            Err(ProposeError::NoGroup(_)) => return Err(convert::region_not_found(region.id).into()),
            // The write may have been applied. Do not return a region error, because the client would repeat
            // the write.
            Err(error @ (ProposeError::Unknown | ProposeError::Stopped)) => {
                return Err(Status::deadline_exceeded(error.to_string()).into());
            }
        };
        let outcome = Outcome::decode(applied.response)
            .map_err(|_| Status::internal("cannot decode the state machine's response"))?;
        if outcome.stale {
            return Err(self.stale_epoch_error(region));
        }
        let is_refused = !outcome.refused.is_empty();
        if is_refused {
            return Err(Status::failed_precondition(outcome.refused).into());
        }
        Ok(outcome)
    }
}

/// Fails if `bytes` exceeds the size of a log entry. Callers check values early, to avoid copying huge ones.
pub(crate) fn check_write_size(region: &Region, bytes: usize) -> Result<(), Refusal> {
    if bytes > MAX_ENTRY_BYTES {
        return Err(convert::too_large(region.id, bytes).into());
    }
    Ok(())
}

/// Fails unless the caller has access to the region's keyspace and the region has the requested key mode (raw
/// or transactional).
pub(crate) fn authorize(region: &Region, access: &Access, mode: Mode) -> Result<(), Status> {
    let keyspace = region.keyspace();
    if !access.allows(keyspace.map(|(_, id)| id)) {
        return Err(Status::permission_denied(
            "this certificate has no access to the keyspace of this key",
        ));
    }
    match keyspace {
        Some((region_mode, _)) if region_mode != mode => Err(Status::invalid_argument(
            "raw keys begin with `r` and transactional keys with `x`; use the matching client",
        )),
        _ => Ok(()),
    }
}
