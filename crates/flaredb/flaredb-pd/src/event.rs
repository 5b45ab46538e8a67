//! The requests that the gRPC handlers queue for the task that owns the cluster state.
//!
//! Garbage collection may remove versions up to a *safe point*. A *barrier* keeps a safe point from
//! advancing.

use bytes::Bytes;
use flaredb_client::wire::own::{
    AdoptOrphanRequest, ChangeLabelsRequest, ChangeRequest, ChangeStoreReply, ChangeStoreRequest,
    CreateRequest, DatabaseLabels, HeartbeatReply, HeartbeatRequest, JoinReply, JoinRequest,
    ReconcileRequest, RecoverRegionsReply, RecoverRegionsRequest, RetireReply, RetireRequest, Rules,
    SettleReply, SettleRequest,
};
use flaredb_core::keys::KeyspaceId;
use tokio::sync::oneshot;
use tonic::Status;

/// A request to change the cluster state, with the channel for its reply.
#[derive(Debug)]
pub(crate) enum Event {
    Join(JoinRequest, Reply<JoinReply>),
    Heartbeat(Box<HeartbeatRequest>, Reply<HeartbeatReply>),
    ChangeStore(ChangeStoreRequest, Reply<ChangeStoreReply>),
    /// Drains and removes the stores of a machine that leaves the cluster.
    Retire(RetireRequest, Reply<RetireReply>),
    /// Allocates this many consecutive IDs. Replies with the last.
    Alloc(u32, Reply<u64>),
    /// Advances safe points. Replies with the resulting safe point, which never moves back.
    GcSafePoint(SafePointRequest, Reply<u64>),
    /// Sets or removes a barrier. Replies with the earliest timestamp that is still readable.
    Barrier(SafePointRequest, BarrierRequest, Reply<u64>),
    /// Reports up to which timestamps regions are free of locks. The `u64` is a current timestamp.
    Settle(SettleRequest, u64, Reply<SettleReply>),
    CreateDatabase(CreateRequest, Reply<KeyspaceId>),
    ChangeDatabase(ChangeRequest, Reply<KeyspaceId>),
    ChangeLabels(ChangeLabelsRequest, Reply<DatabaseLabels>),
    DeleteDatabase(String, Reply<KeyspaceId>),
    /// The keys of a deleted database have been erased.
    Erased(KeyspaceId, Reply<()>),
    /// Corrects the records after a restore from a backup, from what a store reports.
    Reconcile(Box<ReconcileRequest>, Reply<Rules>),
    /// Makes a database of an orphan: a keyspace that the stores have but the records lacked.
    AdoptOrphan(AdoptOrphanRequest, Reply<KeyspaceId>),
    DeleteOrphan(KeyspaceId, Reply<()>),
    RecoverRegions(RecoverRegionsRequest, Reply<RecoverRegionsReply>),
}

pub(crate) type Reply<T> = oneshot::Sender<Result<T, Status>>;

/// A request to move safe points to `ts`, or to hold them there.
#[derive(Clone, Debug)]
pub(crate) struct SafePointRequest {
    /// The keyspaces concerned. `None` means all.
    pub(crate) keyspaces: Option<Vec<KeyspaceId>>,
    pub(crate) ts: u64,
    /// A current timestamp.
    pub(crate) now: u64,
}

/// The service that requests a barrier, and the barrier's lifetime.
#[derive(Clone, Debug)]
pub(crate) struct BarrierRequest {
    pub(crate) service: Bytes,
    /// Zero or a negative value removes the barrier.
    pub(crate) ttl_s: i64,
}
