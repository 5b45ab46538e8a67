//! The Raft state machine of one region, which applies log entries to the engine, and the in-memory registry
//! of this store's regions.
//!
//! A region's data, description and applied index are written in one engine batch, so they agree after a
//! crash. Entries that were applied but not yet synced are then applied again from the log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use flaredb_core::raw::{RawValue, swaps};
use flaredb_core::region::{Region, Replica};
use flaredb_core::txn;
use kv_engine::Batch;
use prost::Message;
use raft_host::{Committed, MachineError, Membership, Payload, SnapshotSink, SnapshotSource, StateMachine};
use tokio::sync::Notify;

use crate::load::Load;
use crate::mvcc::{self, Mvcc};
use crate::record::{Act, Command, Expire, Outcome, RawCas, RawWrite, Split};
use crate::snapshot::{Sink, Source};
use crate::tables::{StorageError, Tables, borrow};
use crate::txn_apply::evaluate;
use crate::txn_record::{Collect, TxnAct, TxnCommand, TxnOutcome};

/// Sentinel for the write counters of a region whose size is unknown. It exceeds every threshold, so the
/// region is measured soon.
const UNMEASURED: u64 = u64::MAX / 2;

/// The applied state of this store's regions, shared by the state machines, request handlers and background
/// tasks.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    regions: Mutex<BTreeMap<u64, Known>>,
    /// A flag for each state machine, set once its region has been merged into another.
    ended: Mutex<BTreeMap<u64, Arc<AtomicBool>>>,
    /// Notified when a region is added (including by its first snapshot) or merged away.
    pub(crate) changed: Notify,
    /// Notified when a region is frozen for a merge.
    pub(crate) frozen: Notify,
    /// Notified when region boundaries change. The placement driver must learn of that quickly, because
    /// clients get their routes from it.
    pub(crate) news: Notify,
}

/// A region's description, with its size and write statistics.
#[derive(Clone, Debug)]
pub(crate) struct Known {
    pub(crate) region: Region,
    /// Bytes written since the last measurement.
    pub(crate) written_bytes: u64,
    /// Keys written since the last measurement.
    pub(crate) written_keys: u64,
    /// Keys deleted since the last measurement.
    pub(crate) deleted_keys: u64,
    /// Whether `bytes` and `keys` come from a measurement. False while the region is being measured again.
    pub(crate) measured: bool,
    /// The size at the last measurement. See [`Known::estimate`] for the current size.
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// Number of write batches since the process started.
    pub(crate) writes: u64,
    pub(crate) load: Load,
}

impl Known {
    /// Returns whether the region has been measured since it was created or its size was last invalidated.
    pub(crate) fn is_measured(&self) -> bool {
        self.measured && self.written_bytes < UNMEASURED
    }

    /// Returns the last measured size plus the bytes written since.
    pub(crate) fn estimate(&self) -> u64 {
        if !self.is_measured() {
            return self.bytes;
        }
        self.bytes.saturating_add(self.written_bytes)
    }
}

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Known>> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, id: u64) -> Option<Region> {
        self.lock().get(&id).map(|known| known.region.clone())
    }

    /// Returns the region and counts one request towards its load.
    pub(crate) fn asked(&self, id: u64) -> Option<Region> {
        let mut regions = self.lock();
        let known = regions.get_mut(&id)?;
        known.load.count();
        Some(known.region.clone())
    }

    pub(crate) fn all(&self) -> Vec<Region> {
        self.those(|_| true)
    }

    pub(crate) fn those(&self, wanted: impl Fn(&Region) -> bool) -> Vec<Region> {
        let regions = self.lock();
        regions
            .values()
            .map(|known| &known.region)
            .filter(|region| wanted(region))
            .cloned()
            .collect()
    }

    /// Inserts or updates a region's description.
    pub(crate) fn set(&self, region: &Region) {
        let mut regions = self.lock();
        if region.merging.is_some() {
            self.frozen.notify_one();
        }
        match regions.get_mut(&region.id) {
            Some(known) => known.region = region.clone(),
            None => {
                self.news.notify_one();
                // The size of a new region is unknown, so have it measured soon.
                let known = Known {
                    region: region.clone(),
                    written_bytes: UNMEASURED,
                    written_keys: UNMEASURED,
                    deleted_keys: 0,
                    measured: false,
                    bytes: 0,
                    keys: 0,
                    writes: 0,
                    load: Load::default(),
                };
                regions.insert(region.id, known);
                drop(regions);
                self.changed.notify_one();
            }
        }
    }

    fn written(&self, id: u64, bytes: u64, keys: u64, deleted: u64) {
        if let Some(known) = self.lock().get_mut(&id) {
            known.written_bytes = known.written_bytes.saturating_add(bytes);
            known.written_keys = known.written_keys.saturating_add(keys);
            known.deleted_keys = known.deleted_keys.saturating_add(deleted);
            known.writes += u64::from(keys > 0);
        }
    }

    fn flags(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<AtomicBool>>> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a region was merged into another, which stops its state machine.
    fn end(&self, id: u64) {
        self.lock().remove(&id);
        self.flags().entry(id).or_default().store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Returns the regions that were merged away but whose Raft groups have not been removed yet.
    pub(crate) fn ended(&self) -> Vec<u64> {
        let flags = self.flags();
        let ended = flags.iter().filter(|(_, ended)| ended.load(Ordering::Relaxed));
        ended.map(|(id, _)| *id).collect()
    }

    /// Removes all state of a region whose Raft group is being removed.
    fn forget(&self, id: u64) {
        self.lock().remove(&id);
        self.flags().remove(&id);
    }

    /// Returns the regions that are frozen for a merge.
    pub(crate) fn all_frozen(&self) -> Vec<Region> {
        self.those(|region| region.merging.is_some())
    }

    /// Marks the region for a new measurement, for example after a split, a snapshot or a large deletion.
    pub(crate) fn unmeasured(&self, id: u64) {
        self.written(id, UNMEASURED, UNMEASURED, 0);
    }
}

/// The state machine of one region's replica.
pub(crate) struct Machine {
    id: u64,
    tables: Tables,
    shared: Arc<Shared>,
    /// `None` until a new replica has received its first snapshot.
    region: Option<Region>,
    applied: u64,
    /// Set once the region has been merged into another, which then owns its data.
    ended: Arc<AtomicBool>,
    #[cfg(feature = "planted-bugs")]
    planted: Option<crate::planted::Planted>,
}

/// Changes that have not been written to the engine yet.
#[derive(Default)]
struct Pending {
    batch: Batch,
    bytes: u64,
    keys: u64,
    deleted: u64,
    news: Option<News>,
}

/// A change to the region that is published in the registry after it has been written to the engine.
enum News {
    /// The region's epoch or merge state changed.
    Changed,
    /// This new region was split off.
    Born(Region),
    /// The region with this ID was merged into this one.
    Absorbed(u64),
}

impl Machine {
    pub(crate) fn open(id: u64, tables: Tables, shared: Arc<Shared>) -> Result<Machine, StorageError> {
        let region = tables.region_in(&tables.engine.snapshot()?, id)?;
        let applied = tables.applied(id)?;
        if let Some(region) = &region {
            shared.set(region);
        }
        let ended = shared.flags().entry(id).or_default().clone();
        Ok(Machine {
            id,
            tables,
            shared,
            ended,
            region,
            applied,
            #[cfg(feature = "planted-bugs")]
            planted: None,
        })
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn plant(&mut self, planted: Option<crate::planted::Planted>) {
        self.planted = planted;
    }

    /// This method and the following ones report whether a test has planted a bug. They do nothing in
    /// production builds.
    fn swaps_unseen(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::Planted::SwapUnseen);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn writes_applied_first(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::Planted::AppliedFirst);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn sends_half(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::Planted::HalfSnapshot);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    /// Returns `region` unchanged, unless a planted bug drops its list of absorbed regions.
    fn remembered(&self, region: Region) -> Region {
        #[cfg(feature = "planted-bugs")]
        if self.planted == Some(crate::planted::Planted::ForgottenMerge) {
            return Region {
                absorbed: Vec::new(),
                ..region
            };
        }
        region
    }

    fn restores_unsynced(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::Planted::UnsyncedRestore);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    /// Writes the pending changes and the applied index in one atomic batch.
    fn flush(&mut self, pending: &mut Pending, index: u64) -> Result<(), StorageError> {
        let mut done = std::mem::take(pending);
        if self.writes_applied_first() {
            let mut first = Batch::new();
            self.tables.put_applied(&mut first, self.id, index);
            self.tables.engine.write(first)?;
        }
        self.tables.put_applied(&mut done.batch, self.id, index);
        self.tables.engine.write(done.batch)?;
        self.applied = index;
        if done.keys > 0 || done.deleted > 0 {
            self.shared.written(self.id, done.bytes, done.keys, done.deleted);
        }
        Ok(())
    }

    fn command(&mut self, data: &[u8], index: u64, pending: &mut Pending) -> Result<Outcome, StorageError> {
        let command = Command::decode(data).map_err(|_| StorageError::Damaged("entry of the log"))?;
        let Some(region) = &self.region else {
            return Err(StorageError::Damaged("description of a region"));
        };
        // A command proposed before a split or merge may name keys that the region no longer owns, so it
        // applies only at the version it was proposed for. A frozen region accepts nothing but a thaw.
        let waits = region.merging.is_some() && !matches!(command.act, Some(Act::Thaw(_)));
        if command.version != region.epoch.version || waits {
            return Ok(Outcome::stale());
        }
        let outcome = match command.act {
            Some(Act::Raw(write)) => self.raw(write, pending),
            Some(Act::Cas(cas)) => {
                // This command reads from the engine, so earlier entries of the same batch must be written
                // first. The same holds for the commands below.
                if !self.swaps_unseen() {
                    self.flush(pending, index - 1)?;
                }
                self.cas(cas, command.now_s, pending)?
            }
            Some(Act::Split(split)) => {
                self.flush(pending, index - 1)?;
                self.split(&split, pending)
            }
            Some(act @ (Act::Freeze(_) | Act::Absorb(_) | Act::Fence(_) | Act::Thaw(_))) => {
                self.flush(pending, index - 1)?;
                self.merge(&act, pending)?
            }
            Some(Act::Expire(expire)) => {
                self.flush(pending, index - 1)?;
                self.expire(expire, command.now_s, pending)?
            }
            Some(Act::Txn(command)) => {
                self.flush(pending, index - 1)?;
                self.txn(command, pending)?
            }
            None => {
                return Err(StorageError::Damaged(
                    "entry of the log (a later release wrote it)",
                ));
            }
        };
        Ok(outcome)
    }

    fn holds(&self, key: &[u8]) -> bool {
        self.region.as_ref().is_some_and(|region| region.contains(key))
    }

    fn raw(&self, write: RawWrite, pending: &mut Pending) -> Outcome {
        let inside = write.deletes.iter().all(|key| self.holds(key))
            && write.puts.iter().all(|put| self.holds(&put.key))
            && write.ranges.iter().all(|range| {
                let region = self.region.as_ref();
                region.is_some_and(|region| region.covers(&range.start, &range.end))
            });
        if !inside {
            return Outcome::stale();
        }
        for range in write.ranges {
            let range = Tables::range_in(&range.start, &range.end, false);
            pending.batch.delete_range(&self.tables.raw, borrow(&range));
            pending.keys += 1;
            // The number of deleted keys is unknown.
            pending.deleted = UNMEASURED;
        }
        for key in write.deletes {
            pending.batch.delete(&self.tables.raw, key);
            pending.keys += 1;
            pending.deleted = pending.deleted.saturating_add(1);
        }
        for put in write.puts {
            pending.bytes += (put.key.len() + put.value.len()) as u64;
            pending.keys += 1;
            // Copy key and value: the engine may retain them, and they are slices of the whole request.
            pending
                .batch
                .put(&self.tables.raw, put.key.to_vec(), put.value.to_vec());
        }
        Outcome::default()
    }

    fn cas(&self, cas: RawCas, now_s: u64, pending: &mut Pending) -> Result<Outcome, StorageError> {
        if !self.holds(&cas.key) {
            return Ok(Outcome::stale());
        }
        let stored = self.tables.engine.get(&self.tables.raw, &cas.key)?;
        let found = match stored {
            None => None,
            Some(bytes) => {
                let value = RawValue::decode(bytes).ok_or(StorageError::Damaged("raw value"))?;
                value.is_alive(now_s).then_some(value.value)
            }
        };
        let swapped = swaps(found.as_ref(), cas.expected.as_ref());
        if swapped {
            pending.keys += 1;
            match cas.value {
                Some(value) => {
                    pending.bytes += (cas.key.len() + value.len()) as u64;
                    pending
                        .batch
                        .put(&self.tables.raw, cas.key.to_vec(), value.to_vec());
                }
                None => pending.batch.delete(&self.tables.raw, cas.key),
            }
        }
        Ok(Outcome {
            swapped,
            previous: found,
            ..Outcome::default()
        })
    }

    /// Deletes the given keys if they have expired. A key that was rewritten after the leader's scan is kept.
    fn expire(&self, expire: Expire, now_s: u64, pending: &mut Pending) -> Result<Outcome, StorageError> {
        for key in expire.keys {
            if !self.holds(&key) {
                continue;
            }
            if let Some(stored) = self.tables.engine.get(&self.tables.raw, &key)? {
                let value = RawValue::decode(stored).ok_or(StorageError::Damaged("raw value"))?;
                if !value.is_alive(now_s) {
                    pending.keys += 1;
                    pending.deleted += 1;
                    pending.batch.delete(&self.tables.raw, key.to_vec());
                }
            }
        }
        Ok(Outcome::default())
    }

    fn txn(&mut self, command: TxnCommand, pending: &mut Pending) -> Result<Outcome, StorageError> {
        let act = command.act.ok_or(StorageError::Damaged(
            "entry of the log (a later release wrote it)",
        ))?;
        if let TxnAct::Collect(request) = &act {
            return self.collect(request, pending);
        }
        let Some(region) = &self.region else {
            return Ok(Outcome::stale());
        };
        if let TxnAct::Destroy(range) = &act {
            if !region.covers(&range.start, &range.end) {
                return Ok(Outcome::stale());
            }
            mvcc::destroy(&self.tables, &mut pending.batch, &range.start, &range.end);
            pending.keys += 1;
            // The number of deleted keys is unknown.
            pending.deleted = UNMEASURED;
            return Ok(Outcome {
                txn: Some(TxnOutcome::default()),
                ..Outcome::default()
            });
        }
        let picture = self.tables.engine.snapshot()?;
        let found = evaluate(&Mvcc::new(&self.tables, &picture), region, &act)?;
        let Some((changes, outcome)) = found else {
            return Ok(Outcome::stale());
        };
        let (bytes, keys) = mvcc::stage(&self.tables, &mut pending.batch, changes);
        pending.bytes += bytes;
        pending.keys += keys;
        Ok(Outcome {
            txn: Some(outcome),
            ..Outcome::default()
        })
    }

    /// Removes old versions and, in the same batch, raises the region's garbage-collected timestamp, so that
    /// requests which would need those versions are rejected.
    fn collect(&mut self, request: &Collect, pending: &mut Pending) -> Result<Outcome, StorageError> {
        if !request.keys.iter().all(|key| self.holds(key)) {
            return Ok(Outcome::stale());
        }
        let picture = self.tables.engine.snapshot()?;
        let mvcc = Mvcc::new(&self.tables, &picture);
        let mut left = request.limit as usize;
        for key in &request.keys {
            let found = txn::collect(&mvcc, key, request.safe_point, left)?;
            left -= found.records;
            mvcc::stage(&self.tables, &mut pending.batch, found.changes);
        }
        if let Some(region) = &mut self.region
            && region.collected < request.safe_point
        {
            region.collected = request.safe_point;
            self.tables.put_region(&mut pending.batch, region);
            self.shared.set(region);
        }
        let removed = request.limit as usize - left;
        pending.deleted = pending.deleted.saturating_add(removed as u64);
        Ok(Outcome {
            txn: Some(TxnOutcome {
                number: removed as u64,
                ..TxnOutcome::default()
            }),
            ..Outcome::default()
        })
    }

    /// Stages both halves of a split. They are written in the same batch as the split entry's applied index,
    /// so a crash leaves either both or the original region.
    fn split(&mut self, split: &Split, pending: &mut Pending) -> Outcome {
        let Some(region) = &self.region else {
            return Outcome::stale();
        };
        if region.replicas.iter().any(|r| r.learner) {
            return Outcome::refused("a region cannot be split while it has a learner");
        }
        match region.split(&split.at, split.id) {
            Err(error) => Outcome::refused(error),
            Ok((lower, upper)) => {
                self.tables.put_region(&mut pending.batch, &lower);
                self.tables.put_region(&mut pending.batch, &upper);
                self.region = Some(lower);
                pending.news = Some(News::Born(upper));
                Outcome::default()
            }
        }
    }

    /// Applies one step of a merge (see `flaredb_core::merge`). An absorbed region's description is deleted
    /// in the same batch as the entry's applied index.
    fn merge(&mut self, act: &Act, pending: &mut Pending) -> Result<Outcome, StorageError> {
        let Some(region) = &self.region else {
            return Ok(Outcome::stale());
        };
        let next = match act {
            Act::Freeze(merging) => region.freeze(*merging),
            Act::Absorb(source) => region.absorb(source),
            _ => Ok(region.thaw()),
        };
        let next = match next {
            Ok(next) => self.remembered(next),
            Err(error) => return Ok(Outcome::refused(error)),
        };
        pending.news = Some(News::Changed);
        if let Act::Absorb(source) = act {
            // A merge moves no data, so the source's local replica must have applied its whole log up to the
            // freeze.
            let here = self
                .tables
                .region_in(&self.tables.engine.snapshot()?, source.id)?;
            if here.is_none_or(|here| here.merging != source.merging) {
                return Err(StorageError::Unfrozen(source.id));
            }
            self.tables.delete_region(&mut pending.batch, source);
            pending.news = Some(News::Absorbed(source.id));
        }
        self.tables.put_region(&mut pending.batch, &next);
        self.region = Some(next);
        Ok(Outcome::default())
    }

    fn membership(&mut self, membership: &Membership, pending: &mut Pending) {
        let Some(region) = &mut self.region else {
            return;
        };
        let replicas = membership.members.iter().map(|m| Replica {
            store: m.id,
            learner: m.learner,
        });
        region.set_replicas(replicas.collect());
        self.tables.put_region(&mut pending.batch, region);
    }

    fn apply_all(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, StorageError> {
        let mut pending = Pending::default();
        let mut responses = Vec::with_capacity(entries.len());
        let mut last = self.applied;
        for entry in entries {
            let mut response = Bytes::new();
            match entry.payload {
                Payload::Command(data) => {
                    let outcome = self.command(data, entry.index, &mut pending)?;
                    response = outcome.encode_to_vec().into();
                    if let Some(news) = pending.news.take() {
                        self.flush(&mut pending, entry.index)?;
                        if matches!(news, News::Born(_)) {
                            // Sync before the new region starts, because its log assumes that its keys are
                            // here. If a power cut lost the split and a snapshot of the parent then skipped
                            // it, that log would be applied to missing data.
                            self.tables.engine.persist()?;
                        }
                        self.announce(&news);
                    }
                }
                Payload::Membership(membership) => {
                    self.membership(membership, &mut pending);
                    self.flush(&mut pending, entry.index)?;
                    if let Some(region) = &self.region {
                        self.shared.set(region);
                    }
                }
                Payload::Noop => {}
            }
            responses.push(response);
            last = entry.index;
        }
        if last > self.applied {
            self.flush(&mut pending, last)?;
        }
        Ok(responses)
    }

    /// Publishes a region change in the registry. The updates are ordered so that no key is ever in two
    /// regions.
    fn announce(&self, news: &News) {
        let Some(region) = &self.region else { return };
        if let News::Absorbed(source) = news {
            self.shared.end(*source);
        }
        self.shared.set(region);
        if let News::Born(upper) = news {
            self.shared.set(upper);
        }
        if !matches!(news, News::Changed) {
            self.shared.unmeasured(region.id);
        }
        self.shared.news.notify_one();
    }
}

impl StateMachine for Machine {
    fn applied_index(&self) -> u64 {
        self.applied
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        Ok(self.apply_all(entries)?)
    }

    fn persist(&mut self) -> Result<u64, MachineError> {
        self.tables.engine.persist()?;
        Ok(self.applied)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        let region = self
            .region
            .clone()
            .ok_or(StorageError::Damaged("description of a region"))?;
        let picture = self.tables.engine.snapshot()?;
        let every = self.sends_half().then_some(3);
        Ok(Box::new(Source::new(self.tables.clone(), picture, region, every)))
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Sink::new(self.tables.clone(), self.id)?))
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let sink: Box<dyn std::any::Any> = sink;
        let sink = sink
            .downcast::<Sink>()
            .map_err(|_| StorageError::Damaged("snapshot (another machine's)"))?;
        let (region, merged) = sink.install(self.region.as_ref(), index, !self.restores_unsynced())?;
        self.applied = index;
        merged.into_iter().for_each(|id| self.shared.end(id));
        self.shared.set(&region);
        self.shared.unmeasured(region.id);
        self.region = Some(region);
        Ok(())
    }

    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    fn remove(&mut self) -> Result<(), MachineError> {
        // The data of an absorbed region belongs to the merge target and must not be deleted.
        if let Some(region) = self.region.as_ref().filter(|_| !self.has_ended()) {
            let mut batch = Batch::new();
            self.tables.delete_data(&mut batch, &region.start, &region.end);
            self.tables.delete_region(&mut batch, region);
            self.tables.engine.write(batch)?;
        }
        self.tables.engine.persist()?;
        self.shared.forget(self.id);
        Ok(())
    }
}
