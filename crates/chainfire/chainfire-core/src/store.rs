//! The replicated state (revisions, keys, leases, auth and alarms), and how commands are applied to it.
//!
//! A *planted* bug is a deliberate one that verifies the tests. Only test builds can enable one.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    Alarm, AlarmChange, Alarms, Command, DeleteOutcome, DeleteRange, Event, EventKind, EventRevision,
    KeyIndex, KeyRange, KeyValue, LeaseRef, Leases, OpError, Page, Put, PutOutcome, Range, RangeOutcome,
    RangePlan, Reply, SavedLease, Txn, TxnOutcome, Version,
    auth::{Auth, AuthChange, Principal},
    check, plan,
    planted::{self, Bug},
    storage::RevisionStore,
};

/// Stands in for the oldest readable revision until the first compaction.
const NEVER_COMPACTED: i64 = -1;
/// The lease ID of a key that has no lease.
const NO_LEASE: i64 = 0;

/// The whole replicated state, with its event history in the storage `S`. A clone is cheap, and
/// shares what neither copy changes.
#[derive(Debug, Clone)]
pub struct Store<S> {
    storage: S,
    index: KeyIndex,
    leases: Leases,
    auth: Arc<Auth>,
    revision: i64,
    /// Oldest readable revision, or [`NEVER_COMPACTED`].
    compacted: i64,
    alarms: Alarms,
    #[cfg(feature = "planted-bugs")]
    planted: Option<crate::faulty::PlantedBug>,
}

/// The state that must be persisted in addition to the events and the keys.
#[derive(Debug, Clone, Default)]
pub struct SavedState {
    /// Revision of the last change.
    pub revision: i64,
    /// Oldest readable revision, or -1 before the first compaction.
    pub compacted: i64,
    pub leases: Vec<SavedLease>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
}

/// The reply to a command, and all of its effects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyOutcome {
    /// The reply for the proposer.
    pub reply: Reply,
    /// The events of each new revision, in order.
    pub changes: Vec<(i64, Vec<Event>)>,
    /// A lease that was granted.
    pub granted: Option<SavedLease>,
    /// Leases whose remaining time was checkpointed or cleared.
    pub checkpoints: Vec<SavedLease>,
    /// IDs of the leases that were revoked or expired.
    pub ended_leases: Vec<i64>,
    /// The new compacted revision, if the command was a compaction.
    pub compacted: Option<i64>,
    /// Alarms that were raised (`true`) or cleared (`false`).
    pub alarms: Vec<(Alarm, bool)>,
    /// What changed in [`Store::auth`].
    pub auth: Vec<AuthChange>,
}

impl ApplyOutcome {
    /// Creates an outcome that has no effects yet.
    fn new(reply: Reply) -> ApplyOutcome {
        ApplyOutcome {
            reply,
            changes: Vec::new(),
            granted: None,
            ended_leases: Vec::new(),
            checkpoints: Vec::new(),
            auth: Vec::new(),
            compacted: None,
            alarms: Vec::new(),
        }
    }
}

/// The reason why a store operation failed.
#[derive(Debug)]
pub enum StoreFailure<E> {
    /// The request was refused, and nothing has changed.
    Refused(OpError),
    /// Storage failed; the state is unusable.
    Storage(E),
}

impl<E> From<OpError> for StoreFailure<E> {
    fn from(error: OpError) -> StoreFailure<E> {
        StoreFailure::Refused(error)
    }
}

impl<S: RevisionStore> Store<S> {
    /// Creates an empty store at revision 1.
    pub fn new(storage: S) -> Store<S> {
        Store {
            storage,
            index: KeyIndex::default(),
            leases: Leases::default(),
            auth: Arc::default(),
            revision: 1,
            compacted: NEVER_COMPACTED,
            alarms: Alarms::default(),
            #[cfg(feature = "planted-bugs")]
            planted: None,
        }
    }

    /// Plants a bug, for tests of the checkers.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, bug: Option<crate::faulty::PlantedBug>) {
        self.planted = bug;
    }

    /// Returns the planted bug, if any.
    #[cfg(feature = "planted-bugs")]
    pub fn planted(&self) -> Option<crate::faulty::PlantedBug> {
        self.planted
    }

    /// Rebuilds the store from the saved state and the live keys. The keys must be in order and own their
    /// allocations. Auth is restored separately, with [`Store::restore_auth`].
    pub fn open(
        storage: S,
        saved: SavedState,
        keys: impl Iterator<Item = Result<(Bytes, Version), S::Error>>,
    ) -> Result<Store<S>, S::Error> {
        let mut leases = Leases::default();
        for lease in saved.leases {
            leases.restore(lease);
        }
        // A saved lease lacks its keys. Each key is attached to its lease while the index loads it.
        let keys = keys.inspect(|pair| {
            if let Ok((key, version)) = pair {
                leases.attach(version.lease, key);
            }
        });
        Ok(Store {
            index: KeyIndex::load(keys)?,
            storage,
            leases,
            revision: saved.revision,
            compacted: saved.compacted,
            alarms: Alarms::restore(saved.alarms),
            auth: Arc::default(),
            #[cfg(feature = "planted-bugs")]
            planted: None,
        })
    }

    /// Records an event as the latest version of its key, and moves the key to the event's lease.
    fn index_event(&mut self, at: EventRevision, event: &Event) {
        let key = &event.kv.key;
        let replaced = self.index.record(key, Version::from_event(at, event));
        if let Some(old) = replaced
            && !planted::is(Bug::StaysAttached)
        {
            self.leases.detach(old.lease, key);
        }
        self.leases.attach(event.kv.lease, key);
    }

    /// Advances to `revision` and marks all earlier history as compacted. Keys and leases are unchanged.
    ///
    /// This is for a saved state that becomes the initial state of a new cluster. The old cluster may have
    /// gone on after the state was saved, so `revision` should be beyond any that it reached. A watcher that
    /// resumes at a revision of the old cluster then gets a compaction error.
    ///
    /// The auth revision advances by the same amount. That invalidates the old cluster's tokens, including
    /// those issued after the state was saved.
    pub fn bump_revision(&mut self, revision: i64) {
        assert!(revision > self.revision, "revisions only grow");
        Arc::make_mut(&mut self.auth).revision += revision.abs_diff(self.revision);
        self.revision = revision;
        self.compacted = revision;
    }

    /// Returns the revision of the last change.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the oldest readable revision, or -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// Returns the users, roles and permissions.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Replaces the auth state with one that was loaded from storage.
    pub fn restore_auth(&mut self, auth: Auth) {
        self.auth = Arc::new(auth);
    }

    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// Gives mutable access to the storage, so that the caller can commit the pending writes.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    pub fn index(&self) -> &KeyIndex {
        &self.index
    }

    /// Plans a range read at the current revision, without touching storage.
    pub fn plan(&self, range: &Range) -> Result<RangePlan, OpError> {
        let plan = self.plan_at(range, self.revision)?;
        Ok(plan.with_current_count(|| self.index.range(&range.keys).count()))
    }

    /// Executes a range read.
    pub fn range(&self, range: &Range) -> Result<RangeOutcome, StoreFailure<S::Error>> {
        self.range_at(range, self.revision)
    }

    /// Like [`Self::range`], but for a read inside a transaction. The transaction's writes are already in the
    /// index, while `self.revision` advances only at its end. The caller therefore passes the revision that
    /// the index reflects as `current_revision`.
    pub(crate) fn range_at(
        &self,
        range: &Range,
        current_revision: i64,
    ) -> Result<RangeOutcome, StoreFailure<S::Error>> {
        let plan = self.plan_at(range, current_revision)?;
        let outcome = plan.fetch(&self.storage).map_err(StoreFailure::Storage)?;
        // `None` means that the data is gone. Planning again on the same store would not help.
        outcome.ok_or(StoreFailure::Refused(OpError::Compacted))
    }

    /// Plans a read of the first `limit` pairs of a range, in key order. A `revision` of 0 or less means the
    /// current one.
    pub fn page(&self, keys: &KeyRange, revision: i64, limit: usize) -> Result<Page, OpError> {
        let read_revision = plan::resolve_revision(revision, self.revision, self.compacted)?;
        Ok(if read_revision == self.revision {
            Page::current(self.revision, self.index.range(keys), limit)
        } else {
            Page::past(self.revision, keys, read_revision, limit)
        })
    }

    fn plan_at(&self, range: &Range, current_revision: i64) -> Result<RangePlan, OpError> {
        let read_revision = plan::resolve_revision(range.revision, current_revision, self.compacted)?;
        Ok(if read_revision == current_revision {
            RangePlan::current(range, current_revision, self.index.range(&range.keys))
        } else {
            RangePlan::past(range, current_revision, read_revision)
        })
    }

    /// Applies a committed command on behalf of a principal. Permissions are checked again here, at the
    /// command's position in the log, because they may have changed since it was proposed.
    pub fn apply_as(&mut self, principal: &Principal, command: &Command) -> Result<ApplyOutcome, S::Error> {
        match self.auth.authorize(principal, &self.leases, command) {
            Ok(()) => self.apply(command),
            Err(error) => Ok(ApplyOutcome::new(Reply::Refused(error))),
        }
    }

    /// Applies a committed command without checking permissions, as for the members' own commands.
    ///
    /// An `Err` is a fatal storage failure. An invalid command yields `Ok` with [`Reply::Refused`].
    pub fn apply(&mut self, command: &Command) -> Result<ApplyOutcome, S::Error> {
        if let Some(error) = self.alarms.rejection_for(command) {
            return Ok(ApplyOutcome::new(Reply::Refused(error)));
        }

        let revision_before = self.revision;
        let placeholder_reply = Reply::Revoked;
        let mut outcome = ApplyOutcome::new(placeholder_reply);
        outcome.reply = match self.execute(command, &mut outcome) {
            Ok(reply) => reply,
            Err(StoreFailure::Refused(error)) => {
                assert_eq!(
                    self.revision, revision_before,
                    "a refused command changes nothing"
                );
                Reply::Refused(error)
            }
            Err(StoreFailure::Storage(error)) => return Err(error),
        };
        Ok(outcome)
    }

    /// Executes a command and returns its reply. Its other effects are recorded in `outcome`.
    fn execute(
        &mut self,
        command: &Command,
        outcome: &mut ApplyOutcome,
    ) -> Result<Reply, StoreFailure<S::Error>> {
        match command {
            Command::Put(put) => self.write_revision(outcome, |writer| {
                writer.check_lease(put.lease)?;
                writer.put(put).map(Reply::Put)
            }),
            Command::Delete(delete) => {
                self.write_revision(outcome, |writer| writer.delete(delete).map(Reply::Delete))
            }
            Command::Txn(txn) => self.write_revision(outcome, |writer| writer.txn(txn).map(Reply::Txn)),
            Command::Compact { revision } => self.compact(*revision, outcome),
            Command::Alarm(change) => Ok(Reply::Alarms(self.change_alarms(*change, outcome))),
            Command::LeaseGrant {
                id,
                ttl_s,
                generation,
            } => self.grant_lease(*id, *ttl_s, *generation, outcome),
            Command::LeaseRevoke { id } => {
                let lease_existed = self.end_lease(*id, outcome).map_err(StoreFailure::Storage)?;
                if !lease_existed {
                    return Err(OpError::LeaseNotFound.into());
                }
                Ok(Reply::Revoked)
            }
            Command::LeaseCheckpoint { leases } => {
                for (lease, remaining_s) in leases {
                    if let Some(saved) = self.leases.checkpoint(*lease, *remaining_s) {
                        outcome.checkpoints.push(saved);
                    }
                }
                Ok(Reply::Checkpointed)
            }
            Command::LeaseExpire { leases } => {
                self.expire_leases(leases, outcome).map_err(StoreFailure::Storage)
            }
            Command::Auth(command) => {
                outcome.auth = Arc::make_mut(&mut self.auth)
                    .apply(command)
                    .map_err(StoreFailure::Refused)?;
                Ok(Reply::Auth)
            }
        }
    }

    /// Calls `run` with a writer for the next revision. The revision advances only if something was written.
    fn write_revision(
        &mut self,
        outcome: &mut ApplyOutcome,
        run: impl FnOnce(&mut Writer<'_, S>) -> Result<Reply, StoreFailure<S::Error>>,
    ) -> Result<Reply, StoreFailure<S::Error>> {
        let mut writer = Writer {
            store: self,
            events: Vec::new(),
        };
        let reply = run(&mut writer)?;
        let events = writer.events;
        let forces_new_revision = planted::is(Bug::EmptyDeleteCounts) && matches!(reply, Reply::Delete(_));
        if !events.is_empty() || forces_new_revision {
            self.revision += 1;
            outcome.changes.push((self.revision, events));
        }
        Ok(reply)
    }

    /// Makes the revisions before `revision` unreadable. Their storage is reclaimed separately (see
    /// [`crate::reclaim`]).
    fn compact(
        &mut self,
        revision: i64,
        outcome: &mut ApplyOutcome,
    ) -> Result<Reply, StoreFailure<S::Error>> {
        if revision <= self.compacted {
            return Err(OpError::Compacted.into());
        }
        if revision > self.revision {
            return Err(OpError::FutureRevision.into());
        }
        self.compacted = revision;
        #[cfg(feature = "planted-bugs")]
        if self.planted == Some(crate::faulty::PlantedBug::CompactionEatsKey) {
            self.drop_one_live_version(revision)
                .map_err(StoreFailure::Storage)?;
        }
        outcome.compacted = Some(revision);
        Ok(Reply::Compacted {
            revision: self.revision,
        })
    }

    /// Planted bug: drops the current version of the first key that has not changed since `revision`.
    #[cfg(feature = "planted-bugs")]
    fn drop_one_live_version(&mut self, revision: i64) -> Result<(), S::Error> {
        let all_keys = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let victim = self
            .index
            .range(&all_keys)
            .map(|(_, version)| version.revision)
            .find(|at| at.main <= revision);
        match victim {
            Some(at) => self.storage.drop_event(at),
            None => Ok(()),
        }
    }

    /// Raises or clears an alarm. Returns the alarms to list in the reply: the alarm itself, unless the
    /// command cleared one that was not active.
    fn change_alarms(&mut self, change: AlarmChange, outcome: &mut ApplyOutcome) -> Vec<Alarm> {
        match change {
            AlarmChange::Raise(alarm) => {
                let is_newly_raised = self.alarms.raise(alarm);
                if is_newly_raised {
                    outcome.alarms.push((alarm, true));
                }
                vec![alarm]
            }
            AlarmChange::Clear(alarm) => {
                let was_active = self.alarms.clear(alarm);
                if !was_active {
                    return Vec::new();
                }
                outcome.alarms.push((alarm, false));
                vec![alarm]
            }
        }
    }

    fn grant_lease(
        &mut self,
        id: i64,
        requested_ttl_s: i64,
        generation: u64,
        outcome: &mut ApplyOutcome,
    ) -> Result<Reply, StoreFailure<S::Error>> {
        let ttl_s = self.leases.grant(id, requested_ttl_s, generation)?;
        outcome.granted = Some(SavedLease {
            id,
            generation,
            ttl_s,
            // A new lease has no checkpoint.
            remaining_s: 0,
        });
        Ok(Reply::Granted { id, ttl_s })
    }

    fn expire_leases(&mut self, leases: &[LeaseRef], outcome: &mut ApplyOutcome) -> Result<Reply, S::Error> {
        let mut ended = 0;
        for lease in leases {
            // The lease may have been revoked, and its ID reused, since the expiry was proposed.
            if !self.leases.contains(*lease) {
                continue;
            }
            let lease_existed = self.end_lease(lease.id, outcome)?;
            if lease_existed {
                ended += 1;
            }
        }
        Ok(Reply::Expired { ended })
    }

    /// Ends a lease and deletes its keys in one revision. Returns `false` if the lease does not exist.
    fn end_lease(&mut self, id: i64, outcome: &mut ApplyOutcome) -> Result<bool, S::Error> {
        let Some(lease) = self.leases.remove(id) else {
            return Ok(false);
        };
        outcome.ended_leases.push(id);
        let result = self.write_revision(outcome, |writer| {
            for key in lease.keys {
                writer.delete(&DeleteRange {
                    keys: KeyRange::single(key),
                    prev_kv: false,
                })?;
            }
            Ok(Reply::Revoked)
        });
        match result {
            Err(StoreFailure::Storage(error)) => Err(error),
            // A deletion of single keys cannot be refused.
            Ok(_) | Err(StoreFailure::Refused(_)) => Ok(true),
        }
    }

    /// Executes a read-only transaction.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnOutcome, StoreFailure<S::Error>> {
        assert!(txn.is_read_only(), "only reading transactions bypass the log");
        crate::txn::read(self, txn)
    }
}

/// Collects the changes of one revision. Each change reaches the index and storage immediately, so later
/// operations see it.
pub(crate) struct Writer<'a, S> {
    pub(crate) store: &'a mut Store<S>,
    pub(crate) events: Vec<Event>,
}

impl<S: RevisionStore> Writer<'_, S> {
    /// Returns the revision that reads see: the new revision once something has been written.
    pub(crate) fn visible_revision(&self) -> i64 {
        if self.events.is_empty() {
            self.store.revision
        } else {
            self.store.revision + 1
        }
    }

    /// Checks that the lease exists, unless `id` is [`NO_LEASE`].
    pub(crate) fn check_lease(&self, id: i64) -> Result<(), OpError> {
        if id != NO_LEASE && self.store.leases.get(id).is_none() {
            Err(OpError::LeaseNotFound)
        } else {
            Ok(())
        }
    }

    /// Reads a live version from storage. Live versions are never reclaimed, so a missing one is corruption.
    fn read_live_pair(&self, version: Version) -> Result<KeyValue, StoreFailure<S::Error>> {
        let event = self
            .store
            .storage
            .get(version.revision)
            .map_err(StoreFailure::Storage)?;
        event
            .map(|event| event.kv)
            .ok_or(StoreFailure::Refused(OpError::Corrupt))
    }

    pub(crate) fn put(&mut self, put: &Put) -> Result<PutOutcome, StoreFailure<S::Error>> {
        // The proposer has checked the key's size already. It is checked again because storage cannot hold an
        // oversized key.
        check::key_size(&put.key)?;

        // `ignore_value` and `ignore_lease` keep the key's current value and lease, so the key must exist.
        let old = self.store.index.get(&put.key);
        if (put.ignore_value || put.ignore_lease) && old.is_none() {
            return Err(OpError::KeyNotFound.into());
        }
        // `old` is only metadata. The old value is in storage, and is fetched only if it is needed.
        let old_kv = match old {
            Some(version) if put.ignore_value || put.prev_kv => Some(self.read_live_pair(version)?),
            _ => None,
        };
        let value = match &old_kv {
            Some(old_kv) if put.ignore_value => old_kv.value.clone(),
            _ => put.value.clone(),
        };
        let lease = match old {
            Some(old) if put.ignore_lease => old.lease,
            _ => put.lease,
        };

        let revision = self.store.revision + 1;
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            value,
            lease,
        };
        self.record(EventKind::Put, kv, old)?;
        Ok(PutOutcome {
            revision,
            prev_kv: if put.prev_kv { old_kv } else { None },
        })
    }

    pub(crate) fn delete(&mut self, delete: &DeleteRange) -> Result<DeleteOutcome, StoreFailure<S::Error>> {
        let to_delete: Vec<(Bytes, Version)> = self
            .store
            .index
            .range(&delete.keys)
            .map(|(key, version)| (key.clone(), version))
            .collect();
        let mut prev_kvs = Vec::new();
        if delete.prev_kv {
            for (_, version) in &to_delete {
                prev_kvs.push(self.read_live_pair(*version)?);
            }
        }
        let deleted = i64::try_from(to_delete.len()).unwrap_or(i64::MAX);
        let mod_revision = self.store.revision + 1;
        self.events.reserve(to_delete.len());
        for (key, old) in to_delete {
            let kv = KeyValue {
                key,
                mod_revision,
                ..KeyValue::default()
            };
            self.record(EventKind::Delete, kv, Some(old))?;
        }
        Ok(DeleteOutcome {
            revision: self.visible_revision(),
            deleted,
            prev_kvs,
        })
    }

    /// Appends an event to the new revision, in storage and in the index. `old` is the version it replaces.
    fn record(
        &mut self,
        kind: EventKind,
        kv: KeyValue,
        old: Option<Version>,
    ) -> Result<(), StoreFailure<S::Error>> {
        let event = Event {
            kind,
            kv,
            prev: old.map(|old| old.revision),
        };
        // `sub` is the event's position within its revision.
        let sub = u32::try_from(self.events.len()).map_err(|_| StoreFailure::Refused(OpError::TooManyOps))?;
        let at = EventRevision {
            main: self.store.revision + 1,
            sub,
        };
        self.store
            .storage
            .put(at, &event)
            .map_err(StoreFailure::Storage)?;
        self.store.index_event(at, &event);
        self.events.push(event);
        Ok(())
    }
}
