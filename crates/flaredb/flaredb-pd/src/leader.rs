//! Leader election and the leader's term. One task owns the cluster state, and requests that change it arrive
//! over a bounded queue.
//!
//! ```text
//!   follower --campaign won, state read--> leads --lease lost, Chainfire error, or resignation--> follower
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use chainfire_client::{Client, KeepAlive, LeaseState};
use flaredb_client::recovery::REBUILT_CONF_VER;
use flaredb_client::wire::own::{
    AdoptOrphanRequest, ChangeRequest, ChangeStoreReply, ChangeStoreRequest, CreateRequest, HeartbeatReply,
    HeartbeatRequest, JoinReply, JoinRequest, ReconcileRequest, RegionReport, Rules, SettleReply,
    SettleRequest, StoreAddress,
};
use flaredb_client::wire::own::{RecoverRegionsReply, RecoverRegionsRequest, RetireReply, RetireRequest};
use flaredb_core::deadlock::WaitForGraph;
use flaredb_core::keys::{BUILT_IN, KeyspaceId};
use flaredb_core::map::{Entry, ReportOutcome};
use flaredb_core::region::{Region, initial_layout};
use flaredb_core::tso::{Grant, Oracle, TsoError, compose};
use hearth_service::clock::now_ms;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use prost::Message;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::cluster::{Cluster, StoreRecord};
use crate::databases;
use crate::gc::{BarrierRequest, SafePointRequest};
use crate::members;
use crate::plan::{MAX_OPERATORS_PER_HEARTBEAT, Settings};
use crate::restore;
use crate::storage::{LEADER_KEY, Storage, TermError};

/// TTL of the leader's lease. A failed leader is replaced after this time.
const LEASE_TTL_S: i64 = 5;
/// Delay before retrying after a Chainfire error.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader checks whether the timestamp window must be extended.
const WINDOW_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of requests queued for the task that owns the state.
pub(crate) const EVENT_QUEUE_CAPACITY: usize = 1024;
/// Number of extra IDs that one write to Chainfire reserves.
const ID_RESERVATION_SIZE: u64 = 1_000;
/// Maximum number of IDs per request.
const MAX_IDS: u32 = 10_000;
/// How long a timestamp request waits for the window to be extended.
const TSO_TIMEOUT: Duration = Duration::from_secs(2);
const TSO_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A request to change the cluster state, with the channel for its reply.
#[derive(Debug)]
pub(crate) enum Event {
    Join(JoinRequest, Reply<JoinReply>),
    Heartbeat(Box<HeartbeatRequest>, Reply<HeartbeatReply>),
    ChangeStore(ChangeStoreRequest, Reply<ChangeStoreReply>),
    Retire(RetireRequest, Reply<RetireReply>),
    /// Allocates this many consecutive IDs. Replies with the last.
    Alloc(u32, Reply<u64>),
    /// Advances safe points. Replies with the resulting safe point, which never moves back.
    GcSafePoint(SafePointRequest, Reply<u64>),
    /// Sets or removes a barrier. Replies with the earliest timestamp that is still readable.
    Barrier(SafePointRequest, BarrierRequest, Reply<u64>),
    /// Reports how far regions are settled. The `u64` is a current timestamp.
    Settle(SettleRequest, u64, Reply<SettleReply>),
    CreateDatabase(CreateRequest, Reply<KeyspaceId>),
    ChangeDatabase(ChangeRequest, Reply<KeyspaceId>),
    DeleteDatabase(String, Reply<KeyspaceId>),
    /// The keys of a deleted database have been erased.
    Erased(KeyspaceId, Reply<()>),
    Reconcile(Box<ReconcileRequest>, Reply<Rules>),
    AdoptOrphan(AdoptOrphanRequest, Reply<KeyspaceId>),
    DeleteOrphan(KeyspaceId, Reply<()>),
    RecoverRegions(RecoverRegionsRequest, Reply<RecoverRegionsReply>),
}

pub(crate) type Reply<T> = oneshot::Sender<Result<T, Status>>;

/// The state of the current leadership term.
#[derive(Debug)]
pub(crate) struct Term {
    pub(crate) cluster: Mutex<Cluster>,
    oracle: Mutex<Oracle>,
    /// The wait-for graph for deadlock detection. It is not persisted; a new leader rebuilds it from the
    /// stores' reports.
    waits: Mutex<WaitForGraph>,
    pub(crate) started_at: Instant,
    pub(crate) settings: Settings,
    lease: KeepAlive,
    /// Set by every timestamp request. The window is extended only while there are requests, so an idle
    /// leader does not write to Chainfire.
    tso_requested: AtomicBool,
    /// Wakes the task that extends the window.
    tso_demand: Notify,
    /// Notified when a database may have been marked as deleted.
    pub(crate) deletions: Notify,
    /// Notified to end the term.
    pub(crate) resignation: Notify,
}

/// The handle through which request handlers reach the current term and the event queue.
#[derive(Clone, Debug)]
pub(crate) struct Shared(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    term: RwLock<Option<Arc<Term>>>,
    events: mpsc::Sender<Event>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Term {
    /// Whether the lease is certainly held.
    fn holds_lease(&self) -> bool {
        matches!(self.lease.state(), LeaseState::Held { .. })
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        lock(&self.cluster)
    }

    pub(crate) fn waits(&self) -> MutexGuard<'_, WaitForGraph> {
        lock(&self.waits)
    }
}

impl Shared {
    pub(crate) fn new() -> (Shared, mpsc::Receiver<Event>) {
        let (events, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let term = RwLock::new(None);
        (Shared(Arc::new(Inner { term, events })), receiver)
    }

    /// Returns the current term, or `Unavailable` if this process is not the leader.
    pub(crate) fn term(&self) -> Result<Arc<Term>, Status> {
        let term = self.0.term.read().unwrap_or_else(PoisonError::into_inner).clone();
        term.filter(|term| term.holds_lease()).ok_or_else(|| {
            Status::unavailable("this placement driver is not the leader; call GetMembers to find it")
        })
    }

    fn set_term(&self, term: Option<Arc<Term>>) {
        *self.0.term.write().unwrap_or_else(PoisonError::into_inner) = term;
    }

    /// Sends an event to the task that owns the state, and waits for its reply.
    pub(crate) async fn submit<T>(&self, event: impl FnOnce(Reply<T>) -> Event) -> Result<T, Status> {
        self.term()?;
        let (reply, response) = oneshot::channel();
        self.0
            .events
            .try_send(event(reply))
            .map_err(|_| Status::resource_exhausted("too many pending requests; retry later"))?;
        response
            .await
            .unwrap_or_else(|_| Err(Status::unavailable("the placement driver lost leadership")))
    }

    /// Issues one timestamp.
    pub(crate) async fn timestamp(&self) -> Result<u64, Status> {
        let grant = self.timestamps(1).await?;
        Ok(compose(grant.physical_ms, grant.logical))
    }

    /// Issues `count` timestamps, waiting for the window to be extended if necessary.
    pub(crate) async fn timestamps(&self, count: u32) -> Result<Grant, Status> {
        let deadline = Instant::now() + TSO_TIMEOUT;
        loop {
            let term = self.term()?;
            term.tso_requested.store(true, Ordering::Relaxed);
            term.tso_demand.notify_one();
            let result = lock(&term.oracle).grant(count, now_ms());
            match result {
                // Check the lease again: the process may have been paused between the first check and the
                // grant, and a new leader may have issued later timestamps meanwhile.
                Ok(grant) if term.holds_lease() => return Ok(grant),
                Ok(_) => {}
                Err(error @ TsoError::Count) => return Err(Status::invalid_argument(error.to_string())),
                Err(error @ TsoError::Window) if Instant::now() >= deadline => {
                    return Err(Status::unavailable(error.to_string()));
                }
                Err(TsoError::Window) => {}
            }
            sleep(TSO_POLL_INTERVAL).await;
        }
    }
}

/// The task that campaigns for leadership, runs a term, and campaigns again until shutdown.
pub(crate) struct Leader {
    pub(crate) client: Client,
    pub(crate) shared: Shared,
    /// This process's name and address, published as its election value and in the member list.
    pub(crate) value: String,
    pub(crate) settings: Settings,
    /// Default time for which overwritten versions stay readable.
    pub(crate) gc_life: Duration,
    /// This process's own address and certificate, with which it erases deleted databases as a client.
    pub(crate) address: String,
    pub(crate) identity: Identity,
    pub(crate) tasks: Tasks,
}

impl Leader {
    pub(crate) async fn run(self, mut events: mpsc::Receiver<Event>) {
        let mut last_reason = String::new();
        while !self.tasks.is_stopping() {
            let mut lease_id = None;
            tokio::select! {
                () = self.tasks.stopping() => return,
                ended = self.run_term(&mut events, &mut lease_id) => {
                    self.shared.set_term(None);
                    let reason = ended.map_or_else(|e| e.to_string(), |()| "the lease is lost".to_owned());
                    if last_reason != reason {
                        tracing::warn!(why = reason, "this placement driver is not the leader");
                    }
                    last_reason = reason;
                }
            }
            // Discard the requests of the ended term. Dropping their reply channels fails them.
            while events.try_recv().is_ok() {}
            if let Some(id) = lease_id {
                tokio::select! {
                    () = self.tasks.stopping() => return,
                    () = self.revoke(id) => {}
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Revokes the lease of an ended term, which would otherwise keep being renewed and block every election.
    ///
    /// Call this only after requests can no longer see the term. Otherwise a request could get an earlier
    /// timestamp than the next leader has already issued.
    async fn revoke(&self, lease_id: i64) {
        while !matches!(
            self.client.lease_revoke(lease_id).await,
            Ok(()) | Err(chainfire_client::Error::LeaseNotFound)
        ) {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Campaigns, loads the state, and serves as leader until the term ends. `Ok` means that the lease was
    /// lost.
    async fn run_term(
        &self,
        events: &mut mpsc::Receiver<Event>,
        lease_id: &mut Option<i64>,
    ) -> Result<(), TermError> {
        let lease = self.client.lease_grant(LEASE_TTL_S).await?;
        *lease_id = Some(lease.id());
        let mut lease_keepalive = lease.keep_alive_in(&self.tasks);
        members::register(&self.client, &lease, &self.address, &self.value).await?;
        let election = self.client.election(LEADER_KEY);
        let leadership = tokio::select! {
            () = lease_keepalive.lost() => return Ok(()),
            won = election.campaign(&lease, &self.value) => won?,
        };
        let storage = Storage::new(self.client.clone(), &leadership);
        let mut stored = storage.load().await?;
        restore::begin_term(&self.client, &storage, &mut stored, now_ms()).await?;
        let mut cluster = stored.cluster;
        // The revision is not persisted. Starting from the wall clock makes it increase across terms.
        cluster.rules_revision = now_ms();
        cluster.first_rules_revision = cluster.rules_revision;
        cluster.update_ready_databases();
        if cluster.record.id == 0 {
            // The ID is non-zero, and small enough for clients that store it in a signed integer.
            cluster.record.id = rand::random::<u64>() >> 2 | 1;
            storage.save_cluster(&cluster.record, &[]).await?;
        }
        let term = Arc::new(Term {
            cluster: Mutex::new(cluster),
            oracle: Mutex::new(Oracle::new(stored.tso_until_ms)),
            waits: Mutex::default(),
            started_at: Instant::now(),
            settings: self.settings,
            lease: lease_keepalive.clone(),
            tso_requested: AtomicBool::new(false),
            tso_demand: Notify::new(),
            deletions: Notify::new(),
            resignation: Notify::new(),
        });
        let mut owner = StateOwner {
            storage: storage.clone(),
            term: term.clone(),
            next_id: stored.next_id,
            id_limit: stored.next_id,
            gc_life_ms: u64::try_from(self.gc_life.as_millis()).unwrap_or(u64::MAX),
        };
        renew_window(&storage, &term).await?;
        self.shared.set_term(Some(term.clone()));
        tracing::info!(token = leadership.token(), "this placement driver is the leader");
        tokio::select! {
            () = lease_keepalive.lost() => Ok(()),
            ended = maintain_tso_window(&storage, &term) => ended,
            ended = owner.serve(events) => ended,
            () = databases::erase_deleted_databases(&self.shared, &self.address, &self.identity) => Ok(()),
            () = term.resignation.notified() => Err(TermError::Resigned),
        }
    }
}

/// Keeps extending the timestamp window for as long as timestamps are requested.
async fn maintain_tso_window(storage: &Storage, term: &Term) -> Result<(), TermError> {
    loop {
        term.tso_demand.notified().await;
        loop {
            renew_window(storage, term).await?;
            sleep(WINDOW_CHECK_INTERVAL).await;
            if !term.tso_requested.swap(false, Ordering::Relaxed) {
                break;
            }
        }
    }
}

/// Extends the timestamp window if needed. The new limit is persisted before the oracle may use it, so the
/// next leader starts above every issued timestamp.
async fn renew_window(storage: &Storage, term: &Term) -> Result<(), TermError> {
    let new_limit = lock(&term.oracle).window_to_persist(now_ms());
    if let Some(until) = new_limit {
        storage.save_tso_limit(until).await?;
        lock(&term.oracle).on_window_persisted(until);
    }
    Ok(())
}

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
    async fn serve(&mut self, events: &mut mpsc::Receiver<Event>) -> Result<(), TermError> {
        while let Some(event) = events.recv().await {
            let may_delete = matches!(
                event,
                Event::DeleteDatabase(..) | Event::DeleteOrphan(..) | Event::Reconcile(..)
            );
            match event {
                Event::Join(request, reply) => send_reply(reply, self.join(request).await)?,
                Event::Heartbeat(request, reply) => send_reply(reply, self.heartbeat(*request).await)?,
                Event::ChangeStore(request, reply) => send_reply(reply, self.change_store(request).await)?,
                Event::Retire(request, reply) => send_reply(reply, self.retire(request).await)?,
                Event::Alloc(count, reply) => send_reply(reply, self.alloc(count).await)?,
                Event::GcSafePoint(safe_point, reply) => {
                    send_reply(reply, self.update_safe_point(safe_point).await)?
                }
                Event::Barrier(safe_point, service, reply) => {
                    send_reply(reply, self.update_barrier(safe_point, service).await)?
                }
                Event::Settle(request, now, reply) => send_reply(reply, self.settle(request, now).await)?,
                Event::CreateDatabase(request, reply) => {
                    send_reply(reply, self.create_database(request).await)?
                }
                Event::ChangeDatabase(request, reply) => {
                    send_reply(reply, self.change_database(request).await)?
                }
                Event::DeleteDatabase(name, reply) => send_reply(reply, self.delete_database(&name).await)?,
                Event::Erased(id, reply) => send_reply(reply, self.mark_erased(id).await)?,
                Event::Reconcile(request, reply) => send_reply(reply, self.reconcile(*request).await)?,
                Event::AdoptOrphan(request, reply) => send_reply(reply, self.adopt_orphan(request).await)?,
                Event::DeleteOrphan(id, reply) => send_reply(reply, self.delete_orphan(id).await)?,
                Event::RecoverRegions(request, reply) => {
                    send_reply(reply, self.recover_regions(request).await)?
                }
            }
            if may_delete {
                self.term.deletions.notify_one();
            }
        }
        Ok(())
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

    /// Registers a store, which is identified by its disk ID, and bootstraps the cluster once enough stores
    /// have joined.
    async fn join(&mut self, request: JoinRequest) -> Result<Result<JoinReply, Status>, TermError> {
        if request.name.is_empty() || request.address.is_empty() {
            return Ok(Err(Status::invalid_argument(
                "a store needs a name and an address",
            )));
        }
        let existing = self
            .term
            .cluster()
            .stores
            .values()
            .find(|s| s.record.disk == request.disk)
            .cloned();
        let id = match &existing {
            Some(store) => store.record.id,
            None if request.store != 0 => {
                let message = format!("store {} is not part of this cluster", request.store);
                return Ok(Err(Status::invalid_argument(message)));
            }
            None => match self.alloc(1).await? {
                Ok(id) => id,
                Err(status) => return Ok(Err(status)),
            },
        };
        self.update_store(StoreRecord {
            id,
            name: request.name,
            disk: request.disk,
            address: request.address,
            zone: request.zone,
            draining: existing.is_some_and(|store| store.record.draining),
        })
        .await?;
        self.bootstrap().await?;
        let cluster = self.term.cluster();
        let store_regions = cluster
            .regions
            .iter()
            .filter(|entry| entry.region.replica(id).is_some());
        Ok(Ok(JoinReply {
            cluster: cluster.record.id,
            store: id,
            bootstrapped: cluster.record.bootstrapped,
            // Only initial and rebuilt regions, which a store must create itself. It receives all other
            // replicas as snapshots.
            regions: store_regions
                .filter(|entry| {
                    let epoch = entry.region.epoch;
                    (epoch.version, epoch.conf_ver) == (1, 1) || epoch.conf_ver == REBUILT_CONF_VER
                })
                .map(|entry| Bytes::from(entry.region.encode_to_vec()))
                .collect(),
            stores: addresses(&cluster),
        }))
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

    /// Creates the initial regions once enough stores have joined.
    async fn bootstrap(&mut self) -> Result<(), TermError> {
        let (record, stores) = {
            let cluster = self.term.cluster();
            let stores = cluster.first_stores(self.term.settings.first_stores);
            (
                cluster.record.clone(),
                stores.filter(|_| !cluster.record.bootstrapped),
            )
        };
        let Some(stores) = stores else { return Ok(()) };
        let keyspaces = BUILT_IN.map(|(_, id)| id);
        let count = u32::try_from(initial_layout(&keyspaces, &stores, 1).len()).unwrap_or(MAX_IDS);
        let Ok(last) = self.alloc(count).await? else {
            return Ok(());
        };
        let regions = initial_layout(&keyspaces, &stores, last + 1 - u64::from(count));
        let mut record = record;
        record.bootstrapped = true;
        self.storage.save_cluster(&record, &regions).await?;
        let mut cluster = self.term.cluster();
        cluster.record = record;
        regions
            .into_iter()
            .for_each(|region| cluster.regions.load(region));
        tracing::info!(?stores, "bootstrapped the initial regions");
        Ok(())
    }

    async fn heartbeat(
        &mut self,
        request: HeartbeatRequest,
    ) -> Result<Result<HeartbeatReply, Status>, TermError> {
        {
            let mut cluster = self.term.cluster();
            let Some(store) = cluster.stores.get_mut(&request.store) else {
                return Ok(Err(Status::invalid_argument(
                    "this store is not part of the cluster",
                )));
            };
            store.last_heartbeat = Some(Instant::now());
            store.stopping = request.stopping;
            store.replicas = request.replicas;
            store.used_bytes = request.used_bytes;
            store.available_bytes = request.available_bytes;
            store.feature_level = request.level;
            store.rules_revision = request.rules;
            store.region_max_bytes = request.region_max_bytes;
            store.region_max_keys = request.region_max_keys;
        }
        for report in request.regions {
            let Some(entry) = entry_from_report(request.store, report, self.term.now_ms()) else {
                return Ok(Err(Status::invalid_argument("cannot decode a region report")));
            };
            let outcome = self.term.cluster().regions.classify_report(&entry);
            if let ReportOutcome::Changed { replaced: gone } = &outcome {
                if !gone.is_empty() {
                    tracing::info!(
                        region = entry.region.id,
                        ?gone,
                        "a region absorbed the key ranges of others"
                    );
                }
                self.storage
                    .save_regions(std::slice::from_ref(&entry.region), gone)
                    .await?;
            }
            if let Some((_, keyspace)) = entry.region.keyspace() {
                self.record_if_orphan(keyspace).await?;
            }
            self.term.cluster().regions.apply_report(entry);
        }
        let mut operators = self
            .split_operators(request.store, MAX_OPERATORS_PER_HEARTBEAT)
            .await?;
        let mut cluster = self.term.cluster();
        cluster.update_full_databases();
        operators.extend(self.term.operators_for_store(&cluster, request.store));
        let rules_are_stale = request.rules != cluster.rules_revision;
        Ok(Ok(HeartbeatReply {
            stores: addresses(&cluster),
            operators,
            rules: rules_are_stale.then(|| cluster.rules()),
        }))
    }
}

fn entry_from_report(store: u64, report: RegionReport, now_ms: u64) -> Option<Entry> {
    Some(Entry {
        region: Region::decode(report.region).ok()?,
        leader: store,
        term: report.term,
        keys: report.keys,
        bytes: report.bytes,
        measured: report.measured,
        load: report.load,
        boundaries_since_ms: now_ms,
        leader_since_ms: now_ms,
    })
}

fn addresses(cluster: &Cluster) -> Vec<StoreAddress> {
    let to_address = |store: &crate::cluster::Store| StoreAddress {
        store: store.record.id,
        address: store.record.address.clone(),
    };
    cluster.stores.values().map(to_address).collect()
}

/// Sends a handler's result to the requester. A storage error is also returned, which ends the term; the
/// requester gets `Unavailable` and may retry.
fn send_reply<T>(reply: Reply<T>, result: Result<Result<T, Status>, TermError>) -> Result<(), TermError> {
    match result {
        Ok(response) => {
            // The requester may have stopped waiting.
            let _ = reply.send(response);
            Ok(())
        }
        Err(error) => {
            let _ = reply.send(Err(Status::unavailable(error.to_string())));
            Err(error)
        }
    }
}

#[cfg(test)]
mod guard_tests;
