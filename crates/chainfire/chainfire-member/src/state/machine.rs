//! The replicated state machine, and the view of it that the services read.
//!
//! The Raft host owns [`Machine`], the only writer. Services read [`SharedState`]. They look keys up
//! in the in-memory index under a short lock, and fetch the values from the storage engine without the lock.
//! A large request, whether it reads or writes, works on a copy of the index and so holds no lock meanwhile.
//! Watchers read recent changes from the *ring*, a bounded buffer in memory.
//!
//! Each batch of entries is written atomically with its applied index. A crash may lose batches that were not
//! synced yet; Raft then replays exactly those entries.
//!
//! The *running hash* (or digest) covers the effects of the applied entries; members compare it to detect
//! divergence. The *lessor* expires leases, and the *reclaimer* deletes compacted history. A lease
//! *checkpoint* stores the remaining TTL in the log for the next leader.

use std::{
    any::Any,
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{
    AlarmKind, ApplyOutcome, Command, Digest, Event, Reply, SavedLease, SavedState, Store, auth::AuthChange,
    storage::RevisionReader, timers::LeaseTimers, watch::EventRing,
};
use kv_engine::{Engine, EngineConfig, Export, Import, Snapshot};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prost::Message;
use raft_host::{
    Checkpoint, Committed, LogSync, MachineError, Payload, SnapshotSink, SnapshotSource, StateMachine,
};
use tokio::sync::{Notify, watch};

use crate::{
    activity::Activity,
    auth::{AuthState, record::CallerRecord},
    state::{
        clock::Clock,
        convert,
        digests::{Digests, StateHash},
        error::StorageError,
        members::{LEASE_GRANT_INDEX_LEVEL, MemberTable},
        migrate::{LAYOUT, migrate},
        orphans::delete_orphaned_events,
        reclaim::Reclaimer,
        record::{LogBody, LogRecord, MetaRecord, ReplyBody, ReplyRecord, TokenReply},
        storage::EngineStore,
        tables::Tables,
    },
};

/// Default memory for the ring of recent changes that watchers share.
pub const RING_BYTES: usize = 8 << 20;
/// The engine's memory and threads. They are modest, because the host also runs Hearth's other services.
pub const ENGINE_CONFIG: EngineConfig = EngineConfig {
    cache_bytes: 8 << 20,
    buffer_bytes: 8 << 20,
    memtable_bytes: 4 << 20,
    workers: 3,
};
/// A running member's block cache is the usable memory divided by this. It is at least that of
/// [`ENGINE_CONFIG`], and at most [`MAX_BLOCK_CACHE_BYTES`].
const BLOCK_CACHE_DIVISOR: u64 = 256;
const MAX_BLOCK_CACHE_BYTES: u64 = 64 << 20;
/// Stands in for the log index of a lease's grant where that index is not recorded.
const NO_GRANT_INDEX: u64 = 0;
/// A lease's `remaining_s` when it has no checkpoint, and so gets its full TTL from the next leader.
const NO_CHECKPOINT: i64 = 0;

/// Lease state that exists only on the leader, for one term.
#[derive(Debug)]
pub(crate) struct LeaderLeases {
    pub(crate) term: u64,
    pub(crate) timers: LeaseTimers,
    /// Checkpointed leases with a pending renewal. Their checkpoints must be cleared first.
    pub(crate) to_clear: BTreeSet<i64>,
    /// The earliest time for the next checkpoint.
    pub(crate) earliest_checkpoint_ms: u64,
}

/// The state that the services read.
///
/// Code that holds several locks takes `store` first.
#[derive(Debug)]
pub struct SharedState {
    store: RwLock<Store<EngineStore>>,
    /// The engine's state that matches `store`, while a large command is applied to a copy of it.
    snapshot_before_large_command: Mutex<Option<Snapshot>>,
    ring: RwLock<EventRing>,
    /// Set while no watch stream is open. The ring then stays empty. A watcher that starts later and does not
    /// find a change in the ring reads it from storage.
    pub(crate) is_unwatched: AtomicBool,
    /// The newest revision that has been announced to watchers.
    published_revision: watch::Sender<i64>,
    /// `Some` while this member is the leader.
    leading: Mutex<Option<LeaderLeases>>,
    members: RwLock<MemberTable>,
    /// Wakes the lessor when a lease is granted or revoked, or a checkpoint needs clearing.
    pub(crate) leases_changed: Notify,
    pub auth: Arc<AuthState>,
    pub activity: Activity,
    pub tables: Tables,
    pub(crate) reclaimer: Reclaimer,
    digests: Mutex<Digests>,
    /// Logical bytes of all events ever stored.
    stored_bytes: AtomicU64,
    /// A copy of the store's `NOSPACE` alarm, so that a proposal does not wait for the lock that an apply holds.
    no_space_alarm: AtomicBool,
    /// Durations of engine writes and syncs, in seconds.
    pub(crate) commit_times: Histogram,
    clock: Clock,
}

impl SharedState {
    pub fn store(&self) -> RwLockReadGuard<'_, Store<EngineStore>> {
        self.store.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn store_mut(&self) -> RwLockWriteGuard<'_, Store<EngineStore>> {
        self.store.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the store, and the engine's state at the same log index.
    pub fn store_with_snapshot(
        &self,
    ) -> Result<(RwLockReadGuard<'_, Store<EngineStore>>, Snapshot), StorageError> {
        // A small command writes to the engine while it holds the store's lock.
        let store = self.store();
        let snapshot = match &*self.snapshot_before_large_command() {
            Some(snapshot) => snapshot.clone(),
            None => self.tables.engine.snapshot()?,
        };
        Ok((store, snapshot))
    }

    fn snapshot_before_large_command(&self) -> MutexGuard<'_, Option<Snapshot>> {
        self.snapshot_before_large_command
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn ring(&self) -> RwLockReadGuard<'_, EventRing> {
        self.ring.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn ring_mut(&self) -> RwLockWriteGuard<'_, EventRing> {
        self.ring.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest revision that has been published to watchers. It equals the store's revision, except while
    /// a batch is being applied. No client has seen a newer revision.
    pub fn revision(&self) -> i64 {
        *self.published_revision.borrow()
    }

    pub(crate) fn leading(&self) -> MutexGuard<'_, Option<LeaderLeases>> {
        self.leading.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The records of all current and former members.
    pub fn members(&self) -> RwLockReadGuard<'_, MemberTable> {
        self.members.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn members_mut(&self) -> RwLockWriteGuard<'_, MemberTable> {
        self.members.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the running hash after the entry at `index`, if it is still retained. For an index that is not
    /// applied yet, returns the latest hash.
    pub fn state_hash_at(&self, index: u64) -> Option<StateHash> {
        let digests = self.digests();
        digests.at(index.min(digests.newest().index))
    }

    fn digests(&self) -> MutexGuard<'_, Digests> {
        self.digests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logical bytes that count against the quota: stored and not yet reclaimed.
    pub(crate) fn live_bytes(&self) -> u64 {
        let stored = self.stored_bytes.load(Ordering::Relaxed);
        stored.saturating_sub(self.reclaimer.freed_bytes())
    }

    /// Returns etcd's database size and the part of it that is in use.
    ///
    /// The engine compresses, so its files may be smaller than the bytes that count against the quota. The
    /// size is the larger of the two, because alerts compare it with the quota.
    pub fn sizes(&self) -> (u64, u64) {
        let in_use = self.live_bytes();
        let file_bytes = self.tables.engine.data_bytes().unwrap_or(0);
        (file_bytes.max(in_use), in_use)
    }

    pub(crate) fn has_no_space_alarm(&self) -> bool {
        self.no_space_alarm.load(Ordering::Relaxed)
    }

    fn cache_no_space_alarm(&self, store: &Store<EngineStore>) {
        let is_on = store
            .alarms()
            .iter()
            .any(|alarm| alarm.kind == AlarmKind::NoSpace);
        self.no_space_alarm.store(is_on, Ordering::Relaxed);
    }

    pub(crate) fn revisions(&self) -> watch::Receiver<i64> {
        self.published_revision.subscribe()
    }

    /// The current time on the lease timers' clock.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Records the size and hashes of an applied batch, and wakes the reclaimer if the batch compacted.
    fn record_batch(&self, stored_bytes: u64, hashes: Vec<StateHash>, has_compaction: bool) {
        self.stored_bytes.store(stored_bytes, Ordering::Relaxed);
        let mut digests = self.digests();
        for state_hash in hashes {
            digests.push(state_hash);
        }
        drop(digests);
        if has_compaction {
            self.reclaimer.wake.notify_one();
        }
    }

    /// Makes a batch's changes, grouped by revision, visible to watchers. The ring is updated before the
    /// newest revision is announced.
    fn publish_to_watchers(&self, changes: Vec<(i64, Vec<Event>)>, newest_revision: i64) {
        if changes.is_empty() {
            return;
        }
        let mut ring = self.ring_mut();
        if self.is_unwatched.load(Ordering::Relaxed) {
            ring.clear(newest_revision);
        } else {
            for (revision, events) in changes {
                ring.push(revision, events);
            }
        }
        drop(ring);
        self.published_revision.send_replace(newest_revision);
    }
}

/// The Raft state machine, and the only writer of [`SharedState`].
pub struct Machine {
    shared: Arc<SharedState>,
    applied_index: u64,
}

impl Machine {
    /// Opens the state stored in `dir`.
    pub(crate) fn on_disk(
        dir: &Path,
        ring_bytes: usize,
    ) -> Result<(Machine, Arc<SharedState>), StorageError> {
        let memory_share = kv_engine::usable_memory_bytes() / BLOCK_CACHE_DIVISOR;
        let config = EngineConfig {
            cache_bytes: memory_share.clamp(ENGINE_CONFIG.cache_bytes, MAX_BLOCK_CACHE_BYTES),
            ..ENGINE_CONFIG
        };
        let tables = Tables::open(Engine::open(dir, &config)?)?;
        Machine::with_tables(tables.with_value_cache(), Clock::start(), ring_bytes)
    }

    /// Opens the state that an engine holds.
    pub fn open(
        engine: Engine,
        clock: Clock,
        ring_bytes: usize,
    ) -> Result<(Machine, Arc<SharedState>), StorageError> {
        Machine::with_tables(Tables::open(engine)?, clock, ring_bytes)
    }

    fn with_tables(
        tables: Tables,
        clock: Clock,
        ring_bytes: usize,
    ) -> Result<(Machine, Arc<SharedState>), StorageError> {
        let loaded = load(&tables)?;
        let revision = loaded.store.revision();
        let auth = AuthState::new(loaded.store.auth().clone(), loaded.state_hash.index);
        let shared = Arc::new(SharedState {
            auth: Arc::new(auth),
            activity: Activity::default(),
            ring: RwLock::new(EventRing::new(revision, ring_bytes)),
            published_revision: watch::Sender::new(revision),
            stored_bytes: AtomicU64::new(loaded.store.storage().stored_bytes()),
            is_unwatched: AtomicBool::new(false),
            no_space_alarm: AtomicBool::new(false),
            store: RwLock::new(loaded.store),
            snapshot_before_large_command: Mutex::new(None),
            leading: Mutex::new(None),
            members: RwLock::new(tables.members()?),
            leases_changed: Notify::new(),
            reclaimer: Reclaimer::new(tables.clone())?,
            digests: Mutex::new(Digests::new(loaded.state_hash)),
            // From 125 µs to about 8 s.
            commit_times: Histogram::new(exponential_buckets(0.000_125, 2.0, 17)),
            tables,
            clock,
        });
        shared.cache_no_space_alarm(&shared.store());
        Ok((
            Machine {
                shared: shared.clone(),
                applied_index: loaded.state_hash.index,
            },
            shared,
        ))
    }

    /// Turns this state into the initial state of a new cluster, and returns its revision.
    ///
    /// The new cluster's empty log starts at `applied_index`. The revision increases by `revision_bump`. If
    /// that is not 0, all earlier history is compacted.
    pub fn rebase(&mut self, applied_index: u64, revision_bump: u32) -> Result<i64, MachineError> {
        let mut store = self.shared.store_mut();
        let revision = store
            .revision()
            .checked_add(i64::from(revision_bump))
            .ok_or("there are no revisions left")?;
        if revision_bump > 0 {
            store.bump_revision(revision);
        }

        // Bumping the store's revision also advances the auth revision, which invalidates the old cluster's
        // tokens. The auth revision is stored with the auth settings.
        let auth = store.auth().clone();
        store.storage_mut().put_auth(&auth, &[AuthChange::Settings]);

        // Leases get their full TTL again. A lease's `generation` is the index of its grant in the old log,
        // so it is reset.
        let leases: Vec<SavedLease> = store
            .leases()
            .iter()
            .map(|(id, lease)| SavedLease {
                id,
                generation: NO_GRANT_INDEX,
                ttl_s: lease.ttl_s,
                remaining_s: NO_CHECKPOINT,
            })
            .collect();
        for lease in &leases {
            store.storage_mut().put_lease(lease);
        }

        // The new cluster's members get ids that were never used, and start a new running hash.
        store.storage_mut().clear_members();
        let state_hash = StateHash {
            index: applied_index,
            since: applied_index,
            digest: Digest::default(),
        };
        // The alarms refer to members of the old cluster.
        let meta = MetaRecord {
            alarms: Vec::new(),
            ..meta_record(&store, state_hash)
        };
        store.storage_mut().commit(&meta)?;
        drop(store);
        *self.shared.members_mut() = MemberTable::default();
        self.applied_index = applied_index;
        self.shared.tables.engine.persist()?;
        Ok(revision)
    }

    /// Applies entries to `store` and writes their changes to the engine. Returns their replies.
    fn execute(
        &mut self,
        store: &mut Store<EngineStore>,
        members: &mut MemberTable,
        entries: &[Committed<'_>],
    ) -> Result<(Vec<Bytes>, BatchEffects), MachineError> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut effects = BatchEffects::default();
        let mut state_hash = self.shared.digests().newest();
        #[cfg(feature = "planted-bugs")]
        let applied_before = self.applied_index;

        // Apply the entries in memory, and stage their writes.
        for entry in entries {
            let reply = match apply_entry(store, members, entry, &mut state_hash)? {
                EntryOutcome::Nothing => Bytes::new(),
                EntryOutcome::Members(body) => encode_body(body),
                EntryOutcome::Command(outcome) => {
                    self.finish_command(store, entry.index, outcome, &mut effects)
                }
            };
            replies.push(reply);
            state_hash.index = entry.index;
            effects.hashes.push(state_hash);
            self.applied_index = entry.index;
        }

        // Commit the staged writes together with the applied index.
        let meta = meta_record(store, state_hash);
        #[cfg(feature = "planted-bugs")]
        let meta = match store.planted() {
            Some(chainfire_core::faulty::PlantedBug::AppliedIndexApart) => MetaRecord {
                applied: applied_before,
                ..meta
            },
            _ => meta,
        };
        let start = Instant::now();
        store.storage_mut().commit(&meta)?;
        self.shared.commit_times.observe(start.elapsed().as_secs_f64());
        Ok((replies, effects))
    }

    /// Tells the rest of the member of a batch that `store` includes, and releases the store's lock.
    fn publish(&self, store: RwLockWriteGuard<'_, Store<EngineStore>>, effects: BatchEffects) {
        if let Some(index) = effects.last_auth_index {
            // Publish while the store is still locked. A reader that sees data applied after an auth change
            // then also sees that change.
            self.shared.auth.publish(store.auth(), index);
        }
        self.update_lease_timers(&effects.lease_changes);
        self.shared.cache_no_space_alarm(&store);
        let revision = store.revision();
        let stored_bytes = store.storage().stored_bytes();
        drop(store);

        // Wake the reclaimer and the watchers, which do not need the lock.
        self.shared
            .record_batch(stored_bytes, effects.hashes, effects.has_compaction);
        self.shared.publish_to_watchers(effects.key_changes, revision);
    }

    /// Completes the command at log index `index`, which the store has just applied. Adds its effects to
    /// those of the batch, stages its auth changes, and returns its encoded reply.
    fn finish_command(
        &self,
        store: &mut Store<EngineStore>,
        index: u64,
        outcome: ApplyOutcome,
        effects: &mut BatchEffects,
    ) -> Bytes {
        if !outcome.auth.is_empty() {
            effects.last_auth_index = Some(index);
        }
        self.shared.activity.record_applied(&outcome);
        effects.has_compaction |= outcome.compacted.is_some();
        effects.key_changes.extend(outcome.changes);
        if let Some(lease) = outcome.granted {
            effects.lease_changes.push(LeaseChange::Granted(lease));
        }
        for id in outcome.ended_leases {
            effects.lease_changes.push(LeaseChange::Ended(id));
        }

        let issued_token = self.apply_auth_changes(store, index, &outcome.auth);
        let revision = store.revision();
        match issued_token {
            Some(token) => encode_body(ReplyBody::Token(TokenReply { token, revision })),
            None => encode_reply(outcome.reply, revision),
        }
    }

    /// Stages an entry's auth changes and updates the token table. Returns the token that the entry issued,
    /// if any.
    fn apply_auth_changes(
        &self,
        store: &mut Store<EngineStore>,
        index: u64,
        changes: &[AuthChange],
    ) -> Option<String> {
        if changes.is_empty() {
            return None;
        }
        let auth = store.auth().clone();
        store.storage_mut().put_auth(&auth, changes);
        self.shared.auth.apply_token_changes(index, changes)
    }

    /// Injects a bug, to test the simulator's checkers. The `planted-bugs` code in this file exists only for
    /// that purpose.
    #[cfg(feature = "planted-bugs")]
    pub(crate) fn plant(&self, bug: Option<chainfire_core::faulty::PlantedBug>) {
        self.shared.store_mut().plant(bug);
    }

    /// Starts and stops lease timers in log order. The caller must hold the store's write lock, so that the
    /// lessor always sees a lease and its timer as of the same entry.
    fn update_lease_timers(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let now_ms = self.shared.now_ms();
        if let Some(leading) = self.shared.leading().as_mut() {
            for change in changes {
                match change {
                    LeaseChange::Granted(lease) => leading.timers.set(lease.id, lease.ttl_s, now_ms),
                    LeaseChange::Ended(id) => leading.timers.remove(*id),
                }
            }
        }
        self.shared.leases_changed.notify_one();
    }
}

/// The state as loaded from the tables.
struct LoadedState {
    store: Store<EngineStore>,
    state_hash: StateHash,
}

/// Migrates and loads the stored state. Tables without metadata yield an empty store.
fn load(tables: &Tables) -> Result<LoadedState, StorageError> {
    migrate(tables)?;
    delete_orphaned_events(tables)?;
    let Some(meta) = tables.meta()? else {
        let stored_bytes = 0;
        return Ok(LoadedState {
            store: Store::new(EngineStore::new(tables.clone(), stored_bytes)),
            state_hash: StateHash {
                index: 0,
                since: 0,
                digest: Digest::default(),
            },
        });
    };
    let saved = SavedState {
        revision: meta.revision,
        compacted: meta.compacted,
        leases: tables.leases()?,
        alarms: meta.alarms.iter().filter_map(convert::stored_alarm).collect(),
    };
    let storage = EngineStore::new(tables.clone(), meta.stored_bytes);
    let mut store = Store::open(storage, saved, tables.live_keys()?)?;
    store.restore_auth(tables.auth()?);
    Ok(LoadedState {
        store,
        state_hash: StateHash {
            index: meta.applied,
            since: meta.digest_since,
            digest: Digest::resume(meta.digest),
        },
    })
}

/// Builds the metadata record that is committed atomically with a batch's changes.
fn meta_record(store: &Store<EngineStore>, state_hash: StateHash) -> MetaRecord {
    MetaRecord {
        applied: state_hash.index,
        revision: store.revision(),
        compacted: store.compacted(),
        layout: LAYOUT,
        stored_bytes: store.storage().stored_bytes(),
        digest: state_hash.digest.value(),
        digest_since: state_hash.since,
        alarms: store.alarms().iter().map(convert::alarm_record).collect(),
    }
}

/// A lease was granted, or was revoked or expired.
enum LeaseChange {
    Granted(SavedLease),
    Ended(i64),
}

/// The effects of a batch that the rest of the member learns of once the batch is committed.
#[derive(Default)]
struct BatchEffects {
    /// The events of each new revision.
    key_changes: Vec<(i64, Vec<Event>)>,
    lease_changes: Vec<LeaseChange>,
    /// The running hash after each entry.
    hashes: Vec<StateHash>,
    has_compaction: bool,
    /// The log index of the batch's last auth change.
    last_auth_index: Option<u64>,
}

/// The result of applying one log entry.
enum EntryOutcome {
    /// The entry has no reply, and no effect on keys or leases.
    Nothing,
    /// The reply to an entry that updates the member table.
    Members(ReplyBody),
    Command(ApplyOutcome),
}

/// Applies one entry to the store, and adds its effects to the running hash.
fn apply_entry(
    store: &mut Store<EngineStore>,
    members: &mut MemberTable,
    entry: &Committed<'_>,
    state_hash: &mut StateHash,
) -> Result<EntryOutcome, MachineError> {
    let bytes = match entry.payload {
        Payload::Command(bytes) => bytes,
        Payload::Noop => return Ok(EntryOutcome::Nothing),
        Payload::Membership(membership) => {
            store
                .storage_mut()
                .put_members(members.apply_membership(membership));
            return Ok(EntryOutcome::Nothing);
        }
    };
    let record = decode_record(entry, bytes)?;
    let Some(body) = record.body else {
        let message = format!(
            "log entry {} is of a kind that this release does not know; upgrade this member",
            entry.index
        );
        return Err(message.into());
    };

    let is_stale = is_from_deposed_leader(&body, entry.term);
    #[cfg(feature = "planted-bugs")]
    let is_stale = is_stale && store.planted() != Some(chainfire_core::faulty::PlantedBug::OldLeadersClock);
    if is_stale {
        return Ok(EntryOutcome::Nothing);
    }

    // Entries that do not change the store's keys or leases are handled here.
    let body = match body {
        LogBody::RestartDigest(_) => {
            state_hash.since = entry.index;
            state_hash.digest = Digest::default();
            return Ok(EntryOutcome::Nothing);
        }
        LogBody::Members(change) => {
            let reply = match members.apply(change) {
                Ok(writes) => {
                    store.storage_mut().put_members(writes);
                    ReplyBody::Done(store.revision())
                }
                Err(refusal) => ReplyBody::refused(refusal),
            };
            return Ok(EntryOutcome::Members(reply));
        }
        body => body,
    };

    // The grant's log index distinguishes this lease from earlier ones with the same id. It is recorded only
    // once the cluster's feature level shows that all members run a release that stores it.
    let grant_index = if members.level() >= LEASE_GRANT_INDEX_LEVEL {
        entry.index
    } else {
        NO_GRANT_INDEX
    };
    let command = convert::command(body, grant_index)
        .map_err(|error| format!("log entry {} is not a valid command: {error}", entry.index))?;
    let principal = CallerRecord::to_principal(record.caller);
    let outcome = store.apply_as(&principal, &command)?;
    for lease in outcome.granted.iter().chain(&outcome.checkpoints) {
        store.storage_mut().put_lease(lease);
    }
    for id in &outcome.ended_leases {
        store.storage_mut().delete_lease(*id);
    }
    hash_effects(state_hash, store, &outcome);
    Ok(EntryOutcome::Command(outcome))
}

/// Whether `body` is an expiry or a checkpoint that was decided in another term than the one of its log
/// entry. Both are based on one leader's clock. A leader that had been deposed may have missed renewals, so
/// its decision must be ignored.
fn is_from_deposed_leader(body: &LogBody, entry_term: u64) -> bool {
    match body {
        LogBody::Expire(expire) => expire.term != entry_term,
        LogBody::Checkpoint(checkpoint) => checkpoint.term != entry_term,
        _ => false,
    }
}

/// Returns an entry's command if it is of a kind that can visit any number of keys.
fn decode_variable_cost_command(entry: &Committed<'_>) -> Option<Command> {
    let Payload::Command(bytes) = entry.payload else {
        return None;
    };
    if LogRecord::is_put(bytes) {
        return None;
    }
    match LogRecord::decode(bytes).ok()?.body? {
        body @ (LogBody::Delete(_) | LogBody::Txn(_) | LogBody::Revoke(_) | LogBody::Expire(_)) => {
            convert::command(body, NO_GRANT_INDEX).ok()
        }
        _ => None,
    }
}

fn decode_record(entry: &Committed<'_>, bytes: &[u8]) -> Result<LogRecord, MachineError> {
    let record = LogRecord::decode(bytes).map_err(|error| {
        format!(
            "log entry {} cannot be read ({error}); was it written by a newer release?",
            entry.index
        )
    })?;
    Ok(record)
}

/// Adds a command's effects to the running hash. An auth change is hashed as the record that it stores.
fn hash_effects(state_hash: &mut StateHash, store: &Store<EngineStore>, outcome: &ApplyOutcome) {
    state_hash.digest.add_applied(outcome);
    for change in &outcome.auth {
        if let Some((key, record)) = crate::auth::record::encode_change(store.auth(), change) {
            // A deleted user or role has no record.
            let exists = i64::from(record.is_some());
            state_hash.digest.add(
                chainfire_core::Effect::Auth,
                &[exists],
                &[&key, &record.unwrap_or_default()],
            );
        }
    }
}

fn encode_reply(reply: Reply, revision: i64) -> Bytes {
    let body = match reply {
        Reply::Put(outcome) => ReplyBody::Put(convert::put_reply(outcome)),
        Reply::Delete(outcome) => ReplyBody::Delete(convert::delete_reply(outcome)),
        Reply::Txn(outcome) => ReplyBody::Txn(convert::txn_reply(outcome)),
        Reply::Granted { id, ttl_s } => ReplyBody::Granted(pb::LeaseGrantResponse {
            header: Some(pb::ResponseHeader {
                revision,
                ..Default::default()
            }),
            id,
            ttl: ttl_s,
            error: String::new(),
        }),
        Reply::Compacted { .. }
        | Reply::Revoked
        | Reply::Checkpointed
        | Reply::Expired { .. }
        | Reply::Auth => ReplyBody::Done(revision),
        Reply::Alarms(alarms) => ReplyBody::Alarms(pb::AlarmResponse {
            header: None,
            alarms: alarms.into_iter().map(convert::alarm).collect(),
        }),
        Reply::Refused(error) => ReplyBody::refused(error),
    };
    encode_body(body)
}

fn encode_body(body: ReplyBody) -> Bytes {
    ReplyRecord { body: Some(body) }.encode_to_vec().into()
}

impl StateMachine for Machine {
    fn applied_index(&self) -> u64 {
        self.applied_index
    }

    fn set_log_sync(&mut self, sync_log: LogSync) {
        self.shared.tables.engine.set_write_ahead(sync_log);
    }

    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        if self.shared.tables.engine.is_backlogged() {
            return 0;
        }
        let store = self.shared.store();
        let is_large = |entry| {
            decode_variable_cost_command(entry).is_some_and(|command| store.is_large_command(&command))
        };
        entries.iter().position(is_large).unwrap_or(entries.len())
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let shared = self.shared.clone();
        let _timer = shared.activity.apply.start();
        let mut store = shared.store_mut();
        let (replies, effects) = self.execute(&mut store, &mut shared.members_mut(), entries)?;
        self.publish(store, effects);
        Ok(replies)
    }

    fn apply_slow(&mut self, entry: Committed<'_>) -> Result<Vec<Bytes>, MachineError> {
        let shared = self.shared.clone();
        shared.tables.engine.wait_for_room()?;
        if decode_variable_cost_command(&entry).is_none() {
            return self.apply(&[entry]);
        }

        // Readers keep the state from before the command until it is complete. The command changes only keys
        // and leases, so the copy of the members is discarded.
        let _timer = shared.activity.apply.start();
        *shared.snapshot_before_large_command() = Some(shared.tables.engine.snapshot()?);
        let mut copy = shared.store().clone();
        let mut members = shared.members().clone();
        let (replies, effects) = self.execute(&mut copy, &mut members, &[entry])?;
        let mut store = shared.store_mut();
        std::mem::swap(&mut *store, &mut copy);
        let old_snapshot = shared.snapshot_before_large_command().take();
        self.publish(store, effects);
        // Freeing the old state takes long too, so it happens without the lock.
        drop((copy, old_snapshot));
        Ok(replies)
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let shared = self.shared.clone();
        let applied = self.applied_index;
        Box::new(move || {
            let start = Instant::now();
            shared.tables.engine.persist()?;
            shared.commit_times.observe(start.elapsed().as_secs_f64());
            Ok(applied)
        })
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        let tables = &self.shared.tables;
        let export = tables.engine.snapshot()?.export(tables.all());
        Ok(Box::new(Source(export)))
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        let tables = &self.shared.tables;
        let import = tables.engine.import(tables.all())?;
        Ok(Box::new(Sink(import)))
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let _timer = self.shared.activity.snapshot_restore.start();
        let sink: Box<dyn Any> = sink;
        let Sink(import) = *sink
            .downcast::<Sink>()
            .map_err(|_| "the sink is not of this machine")?;
        let tables = &self.shared.tables;

        // Replace the tables. New readers are blocked meanwhile, because the new tables may lack values that
        // the old index refers to. Earlier readers treat that like a compaction.
        let mut store = self.shared.store_mut();
        let reclaim_guard = self.shared.reclaimer.pause();
        import.finish()?;
        tables.clear_value_cache();
        #[cfg(feature = "planted-bugs")]
        let planted = store.planted();
        let LoadedState {
            store: restored,
            state_hash,
        } = load(tables)?;
        let applied = state_hash.index;
        if applied != index {
            return Err(format!("the snapshot of entry {index} holds the state of entry {applied}").into());
        }

        // Replace everything in memory that is derived from the tables.
        let revision = restored.revision();
        *self.shared.members_mut() = tables.members()?;
        self.shared.auth.replace(restored.auth(), index);
        self.shared
            .stored_bytes
            .store(restored.storage().stored_bytes(), Ordering::Relaxed);
        *self.shared.digests() = Digests::new(state_hash);
        self.shared.reclaimer.reload()?;
        self.shared.cache_no_space_alarm(&restored);
        *store = restored;
        #[cfg(feature = "planted-bugs")]
        store.plant(planted);
        drop(reclaim_guard);
        drop(store);

        // The ring lacks the changes that the snapshot skipped, so watchers must read them from storage.
        self.applied_index = applied;
        self.shared.ring_mut().clear(revision);
        self.shared.published_revision.send_replace(revision);
        tracing::info!(index, revision, "the state was replaced by a snapshot");
        Ok(())
    }
}

struct Sink(Import);

impl SnapshotSink for Sink {
    fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
        Ok(self.0.feed(data)?)
    }
}

struct Source(Export);

impl SnapshotSource for Source {
    fn next_chunk(&mut self, max: usize) -> Result<Option<Bytes>, MachineError> {
        Ok(self.0.next_chunk(max)?)
    }
}

/// Returns the key-value pair that an event replaced, which watchers receive as `prev_kv`.
///
/// The store's lock is taken only to read the compacted revision. Returns `None` if the key did not exist or
/// the pair has been compacted. As in etcd, an event at the compacted revision itself has no previous pair.
pub(crate) fn previous_kv(
    shared: &SharedState,
    event: &Event,
) -> Result<Option<chainfire_core::KeyValue>, StorageError> {
    let revision = event.kv.mod_revision;
    if revision <= shared.store().compacted() {
        return Ok(None);
    }
    // Each event links to the key's previous event. The key may have changed several times in one revision,
    // so follow the links to the first event from before that revision.
    let mut previous = event.prev;
    while let Some(position) = previous {
        let Some(earlier) = shared.tables.get(position)? else {
            return Ok(None);
        };
        if position.main < revision {
            return Ok(Some(earlier.kv));
        }
        previous = earlier.prev;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_of_an_unknown_kind_stops_the_member() {
        let engine = Engine::memory(&kv_engine::MemoryDisk::new());
        let (mut machine, _) = Machine::open(engine, Clock::start(), RING_BYTES).unwrap();
        // An empty message in field 1000, as a later release might write.
        let unknown = [0xc2, 0x3e, 0x00];
        let entry = Committed {
            index: 2,
            term: 2,
            payload: Payload::Command(&unknown),
        };
        let message = machine.apply(&[entry]).unwrap_err().to_string();
        assert_eq!(
            message,
            "log entry 2 is of a kind that this release does not know; upgrade this member"
        );
    }
}
