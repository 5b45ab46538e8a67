//! [`Node`], the handle through which the services use a member: response headers, read barriers, reads,
//! proposals and disk space checks.
//!
//! The *disk reserve* is a ballast file that the member shrinks, so that Hearth's services can still write on
//! a full disk.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{Alarm, AlarmKind, OpError, Range, RangeOutcome, RangePlan, Store, auth::Principal};
use hearth_service::SyncArc;
use hearth_service::clock::next_tick;
use hearth_service::tasks::Tasks;
use prost::Message;
use raft_host::{HostHandle, LeaderInfo, Membership, NodeId, ProposeError, ReadError, Role};
use replica_repair::Scrubber;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tonic::{Status, metadata::MetadataMap};

use crate::status::{status, storage_status};
use crate::{
    activity::SLOW_READ_INDEX,
    auth::{Caller, TokenProvider, record::CallerRecord},
    config::Chainfire,
    continuations::Continuations,
    grpc::slow::Warnings,
    leaderless::LeaderlessTimer,
    peer::outbox::Peers,
    proposal_metrics::ProposalMetrics,
    state::{
        error::StorageError,
        machine::SharedState,
        record::{LogBody, LogRecord, ReplyBody, ReplyRecord, affects_renewals},
        storage::EngineStore,
        tables::Tables,
    },
    tuning::Tuning,
};

pub use crate::peer::wire::GROUP;

/// Delay before retrying a proposal that was definitely not applied.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of attempts at a range read that a concurrent compaction keeps invalidating.
const MAX_REPLANS: usize = 8;
/// The disk counts as full, and writes are refused, when it has less free space than this.
const MIN_FREE_BYTES: u64 = 64 << 20;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

enum RangeRead {
    Planned(RangePlan),
    /// The read must be planned on this copy of the store, on a blocking thread.
    Large(Box<Store<EngineStore>>),
}

/// A handle to this member. Clones share the same state.
#[derive(Clone)]
pub struct Node(SyncArc<NodeInner>);

pub struct NodeInner {
    pub id: NodeId,
    pub config: Chainfire,
    pub(crate) tuning: Tuning,
    pub(crate) warnings: Warnings,
    pub data_dir: PathBuf,
    pub shared: Arc<SharedState>,
    pub tokens: TokenProvider,
    pub raft: HostHandle,
    pub leader: watch::Receiver<LeaderInfo>,
    pub leaderless: LeaderlessTimer,
    /// The Raft membership that this member has applied.
    pub membership: watch::Receiver<Membership>,
    /// Becomes true once the member has the cluster's state.
    pub(crate) caught_up: watch::Sender<bool>,
    pub peers: Peers,
    /// The tasks that serve clients. Raft and the peer connections run in a separate group of tasks, which
    /// stops only after these tasks have ended.
    pub tasks: Tasks,
    pub(crate) scrubber: Scrubber,
    pub(crate) is_disk_full: AtomicBool,
    /// The size of the unfinished writes that must stay out of the quota's reserve.
    pub(crate) admitted_bytes: AtomicU64,
    /// Notified to request a compaction ahead of schedule.
    pub(crate) needs_space: tokio::sync::Notify,
    /// Serializes updates of the quota alarm.
    pub(crate) updating_alarm: tokio::sync::Mutex<()>,
    /// Serializes defragmentations.
    pub(crate) defragmenting: Arc<tokio::sync::Mutex<()>>,
    pub(crate) proposals: ProposalMetrics,
    /// The remaining key counts of paged lists, so that the next page need not count again.
    pub(crate) continuations: Continuations,
}

impl std::ops::Deref for Node {
    type Target = NodeInner;

    fn deref(&self) -> &NodeInner {
        &self.0
    }
}

/// Whether the client asked, with etcd's `hasleader` metadata, to fail rather than wait for a leader.
pub(crate) fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

impl Node {
    pub fn new(inner: NodeInner) -> Node {
        Node(SyncArc::new(inner))
    }

    /// Returns this member's current view of the leader.
    pub fn leader_info(&self) -> LeaderInfo {
        *self.leader.borrow()
    }

    pub fn is_leader(&self) -> bool {
        self.leader_info().role == Role::Leader
    }

    /// Whether this member is a learner. A learner may lag, so it serves only requests that tolerate stale
    /// data.
    pub fn is_learner(&self) -> bool {
        let membership = self.membership.borrow();
        membership.get(self.id).is_some_and(|member| member.learner)
    }

    /// Fails immediately if there is no leader and the client requires one.
    pub fn require_leader(&self, metadata: &MetadataMap) -> Result<(), Status> {
        if requires_leader(metadata) && self.leader_info().leader.is_none() {
            return Err(status(OpError::NoLeader));
        }
        Ok(())
    }

    /// Returns a response header for `revision`.
    pub fn header_at(&self, revision: i64) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.config.cluster_id(),
            member_id: self.id,
            revision,
            raft_term: self.leader_info().term,
        })
    }

    /// Returns a response header for the current revision.
    pub fn header(&self) -> Option<pb::ResponseHeader> {
        self.header_at(self.shared.store().revision())
    }

    /// Completes a header in which only the revision is set.
    pub fn fill_header(&self, header: &mut Option<pb::ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = self.header_at(revision);
    }

    /// Waits until the local state includes every write that was acknowledged before this call.
    pub async fn read_barrier(&self) -> Result<(), OpError> {
        self.pass_barrier(self.raft.read_barrier(GROUP)).await
    }

    /// Like [`Self::read_barrier`], but does not wait for a large change of keys.
    pub(crate) async fn renewal_barrier(&self) -> Result<(), OpError> {
        self.pass_barrier(self.raft.partial_read_barrier(GROUP, affects_renewals))
            .await
    }

    async fn pass_barrier(
        &self,
        barrier: impl Future<Output = Result<(), ReadError>>,
    ) -> Result<(), OpError> {
        let started = Instant::now();
        let outcome = barrier.await;
        if started.elapsed() > SLOW_READ_INDEX {
            self.shared.activity.slow_read_indexes.inc();
        }
        if outcome.is_err() {
            self.shared.activity.failed_read_indexes.inc();
        }
        match outcome {
            Ok(()) => Ok(()),
            Err(ReadError::TimedOut { leader: None }) => Err(OpError::NoLeader),
            Err(ReadError::TimedOut { leader: Some(_) }) => Err(OpError::Timeout),
            Err(ReadError::Busy) => Err(OpError::TooManyRequests),
            Err(ReadError::NoGroup(_) | ReadError::Stopped) => Err(OpError::Stopped),
        }
    }

    /// Reads a range from the local state.
    pub async fn read(&self, range: &Range) -> Result<RangeOutcome, Status> {
        self.shared.activity.ranges.inc();
        // If this range continues a paged list, the previous page has cached the number of remaining keys.
        // That saves a scan to count them.
        let outcome = match self.continuations.take_count(range) {
            Some(count) => self.read_page(range, count).await?,
            None => self.read_and_count(range).await?,
        };
        self.continuations.cache_remainder(range, &outcome);
        Ok(outcome)
    }

    /// Reads the next page of a list, whose revision and key count are already known.
    async fn read_page(&self, range: &Range, count: i64) -> Result<RangeOutcome, Status> {
        let limit = usize::try_from(range.limit).unwrap_or(usize::MAX);
        let keys_only = range.keys_only;
        let store = self.shared.store().clone();
        let revision = store.revision();
        let keys = range.keys.clone();
        let read_revision = range.revision;
        let max_bytes = usize::MAX;
        let read = move |tables: &Tables| match store.page(&keys, read_revision, limit) {
            Ok(page) => page.fetch(tables, keys_only, max_bytes).map(Ok),
            Err(refusal) => Ok(Err(refusal)),
        };
        let fetched = self.scan(read).await?.map_err(status)?;
        // `None` means that a compaction has removed the list's revision.
        let (kvs, more) = fetched.ok_or_else(|| status(OpError::Compacted))?;
        Ok(RangeOutcome {
            revision,
            kvs,
            more,
            count,
        })
    }

    /// Reads a range and counts all of its keys, including those beyond the limit.
    async fn read_and_count(&self, range: &Range) -> Result<RangeOutcome, Status> {
        for _ in 0..MAX_REPLANS {
            // A small read is planned under the store's lock, and a large one on a copy of the store. The
            // values are fetched without the lock.
            let read = {
                let store = self.shared.store();
                if store.is_large_range(range) {
                    RangeRead::Large(Box::new(store.clone()))
                } else {
                    RangeRead::Planned(store.plan(range).map_err(status)?)
                }
            };
            let fetched = match read {
                RangeRead::Planned(plan) => plan
                    .fetch(&self.shared.tables)
                    .map_err(|error| storage_status(&error))?,
                RangeRead::Large(store) => {
                    let range = range.clone();
                    let read = move |tables: &Tables| match store.plan(&range) {
                        Ok(plan) => plan.fetch(tables).map(Ok),
                        Err(refusal) => Ok(Err(refusal)),
                    };
                    self.scan(read).await?.map_err(status)?
                }
            };
            // `None` means that a compaction ran between planning and fetching, so plan again.
            if let Some(outcome) = fetched {
                return Ok(outcome);
            }
        }
        Err(status(OpError::Compacted))
    }

    /// Proposes a command on behalf of a caller, and waits for its reply.
    ///
    /// This member may have authenticated the caller against an auth state that lags behind the log. The
    /// state machine then refuses the command. By that time the local auth state has caught up, so the caller
    /// is authenticated again and the command is retried. The loop ends unless users or roles keep changing.
    pub async fn propose_for(&self, caller: &Caller, body: LogBody) -> Result<ReplyBody, OpError> {
        let mut record = LogRecord {
            body: Some(body),
            caller: CallerRecord::from_principal(caller.principal()),
        };
        loop {
            let refusal = match self.propose_record(&record).await {
                Err(refusal @ (OpError::AuthOldRevision | OpError::UserEmpty)) => refusal,
                result => return result,
            };
            let refreshed = self.caller(caller.credential()).await?;
            let current_caller = CallerRecord::from_principal(refreshed.principal());
            if current_caller == record.caller {
                // A retry would be refused again: the caller's signed token predates an auth change, or the
                // caller is in fact anonymous.
                return Err(refusal);
            }
            record.caller = current_caller;
        }
    }

    /// Proposes a command on behalf of the member itself, without permission checks.
    pub async fn propose(&self, body: LogBody) -> Result<ReplyBody, OpError> {
        let record = LogRecord {
            body: Some(body),
            caller: CallerRecord::from_principal(&Principal::System),
        };
        self.propose_record(&record).await
    }

    /// Replicates a record and decodes the state machine's reply.
    async fn propose_record(&self, record: &LogRecord) -> Result<ReplyBody, OpError> {
        let data = bytes::Bytes::from(record.encode_to_vec());
        if data.len() > self.config.max_request_bytes {
            return Err(OpError::RequestTooLarge);
        }
        let pending_proposal = self.proposals.begin();
        let encoded_reply = self.replicate(data).await?;
        let reply = ReplyRecord::decode(encoded_reply).map_err(|_| OpError::Corrupt)?;
        pending_proposal.mark_applied();
        match reply.body.ok_or(OpError::Corrupt)? {
            ReplyBody::Refused(error_index) => Err(ReplyBody::error(error_index)),
            body => Ok(body),
        }
    }

    /// Proposes `data` and returns the state machine's encoded reply.
    ///
    /// Retries only while the proposal was definitely not applied. An unknown outcome is reported as a
    /// timeout, because a retry could apply the command twice.
    async fn replicate(&self, data: bytes::Bytes) -> Result<bytes::Bytes, OpError> {
        let deadline = Instant::now() + self.config.leader_wait_timeout();
        loop {
            match self.raft.propose(GROUP, data.clone()).await {
                Ok(applied) => return Ok(applied.response),
                Err(ProposeError::NotLeader { .. } | ProposeError::Dropped) if Instant::now() < deadline => {
                    sleep(PROPOSE_RETRY_DELAY).await;
                    self.await_leader(deadline.saturating_duration_since(Instant::now()))
                        .await?;
                }
                Err(ProposeError::NotLeader { .. } | ProposeError::Dropped) => return Err(OpError::NoLeader),
                Err(ProposeError::Unknown) => return Err(OpError::Timeout),
                Err(ProposeError::Busy) => return Err(OpError::TooManyRequests),
                Err(ProposeError::TooBig { .. }) => return Err(OpError::RequestTooLarge),
                Err(ProposeError::NoGroup(_) | ProposeError::Stopped) => return Err(OpError::Stopped),
            }
        }
    }

    /// Waits until this member knows a leader.
    pub(crate) async fn await_leader(&self, max_wait: Duration) -> Result<(), OpError> {
        let mut leader = self.leader.clone();
        let leader_known = leader.wait_for(|info| info.leader.is_some());
        match timeout(max_wait, leader_known).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(OpError::Stopped),
            Err(_) => Err(OpError::NoLeader),
        }
    }

    /// Resolves when this member has had no leader for too long, so that a stream that requires one can end.
    /// Never resolves if `required` is false.
    pub(crate) async fn leader_lost(self, required: bool) {
        if !required {
            return std::future::pending().await;
        }
        let mut leader = self.leader.clone();
        // Each time the leader is lost, allow some time for an election.
        while leader.wait_for(|info| info.leader.is_none()).await.is_ok() {
            let new_leader = self.await_leader(self.config.leader_wait_timeout()).await;
            if new_leader.is_err() {
                return;
            }
        }
    }

    /// Refuses a write of `bytes` if the disk is nearly full or the quota is exceeded.
    ///
    /// The state machine enforces the `NoSpace` alarm as well. Checking here avoids a trip through the log,
    /// and keeps writers from getting far beyond the quota before the alarm is raised.
    pub(crate) fn check_space(&self, may_use_reserve: bool, bytes: usize) -> Result<(), OpError> {
        if self.disk_full() {
            let buffered_bytes = self.shared.tables.engine.buffered_bytes();
            let fits_in_reserve =
                may_use_reserve && crate::reserve::make_room(&self.data_dir, bytes, buffered_bytes);
            if !fits_in_reserve {
                return Err(OpError::NoSpace);
            }
        }
        let is_over_quota = self.shared.live_bytes() > self.config.quota_bytes;
        if is_over_quota || self.shared.has_no_space_alarm() {
            return Err(OpError::NoSpace);
        }
        Ok(())
    }

    /// Returns the active alarms. A full disk is not replicated, so only the affected member reports it.
    pub fn alarms(&self) -> Vec<Alarm> {
        let mut alarms: Vec<Alarm> = self.shared.store().alarms().iter().collect();
        let disk_alarm = Alarm {
            kind: AlarmKind::NoSpace,
            member: self.id,
        };
        if self.disk_full() && !alarms.contains(&disk_alarm) {
            alarms.push(disk_alarm);
        }
        alarms
    }

    /// Whether a file of this member has failed its checksum.
    pub fn is_damaged(&self) -> bool {
        self.scrubber.is_damaged()
    }

    /// Whether the disk that holds the data directory is nearly full.
    pub fn disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Monitors free disk space and maintains the disk reserve, until the member stops.
    pub(crate) async fn watch_space(&self) {
        loop {
            crate::reserve::adjust(&self.data_dir, self.shared.tables.engine.buffered_bytes());
            match nix::sys::statvfs::statvfs(&self.data_dir) {
                Ok(stat) => {
                    let free = stat.blocks_available() * stat.fragment_size();
                    self.update_disk_full(free);
                }
                Err(error) => tracing::warn!(%error, "cannot determine free disk space"),
            }
            tokio::select! {
                () = self.tasks.stopping() => return,
                () = next_tick(SPACE_CHECK_INTERVAL) => {}
            }
        }
    }

    /// Sets the disk-full flag from the number of `free` bytes, and logs when it changes.
    fn update_disk_full(&self, free: u64) {
        let is_low = free < MIN_FREE_BYTES;
        let was_low = self.is_disk_full.swap(is_low, Ordering::Relaxed);
        if is_low != was_low {
            if is_low {
                tracing::error!(dir = %self.data_dir.display(), free, "the disk is full: writes are refused until there is space again");
            } else {
                tracing::info!(free, "disk space is available again: writes are accepted");
            }
        }
    }

    /// Runs a large read of the local state on a blocking thread.
    pub async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce(&Tables) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, Status> {
        let tables = self.shared.tables.clone();
        tokio::task::spawn_blocking(move || scan(&tables))
            .await
            .map_err(|_| status(OpError::Stopped))?
            .map_err(|error| storage_status(&error))
    }

    /// Waits until this member has reclaimed the space of the history before `compacted`.
    pub(crate) async fn wait_until_reclaimed(&self, compacted: i64) -> Result<(), OpError> {
        let mut progress = self.shared.reclaimer.subscribe_progress();
        tokio::select! {
            reached = progress.wait_for(|reclaimed| *reclaimed >= compacted) => {
                if reached.is_ok() { Ok(()) } else { Err(OpError::Stopped) }
            }
            () = self.tasks.stopping() => Err(OpError::Stopped),
        }
    }
}
