//! The Raft state machine of one region, which applies log entries to the engine.
//!
//! A region's data, description and applied index are written in one engine batch, so they agree after a
//! crash. Entries that were applied but not yet synced are then applied again from the log.
//!
//! In a merge, a source region is *frozen* until its target *absorbs* it. To abort the merge, the target is
//! *fenced*, so that it can no longer absorb the source, and the source is *thawed*.
//!
//! The `bug_*` methods belong to the `planted-bugs` feature, with which tests inject bugs to prove that the
//! simulator finds them. They do nothing in production builds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flaredb_core::merge::PendingMerge;
use flaredb_core::raw::{RawValue, cas_succeeds};
use flaredb_core::region::{Decider, Region, Replica};
use flaredb_core::txn;
use prost::Message;
use raft_host::{
    Checkpoint, Committed, LogSync, MachineError, Membership, Payload, SnapshotSink, SnapshotSource,
    StateMachine,
};

use crate::live_locks::TableBatch;
use crate::mvcc::{self, Mvcc};
use crate::record::{
    BoundaryChange, Command, CommandAction, Expire, KeyRange, Outcome, RawCas, RawWrite, Split,
};
use crate::registry::{RegionRegistry, UNKNOWN_AMOUNT, without_decider};
use crate::snapshot::{RegionSnapshotSink, RegionSnapshotSource};
use crate::tables::{StorageError, Tables, as_slices};
use crate::txn_apply::evaluate;
use crate::txn_record::{Appoint, Collect, DecidedChanges, TxnAction, TxnCommand, TxnOutcome};

/// The state machine of one region's replica.
pub(crate) struct RegionMachine {
    id: u64,
    tables: Tables,
    registry: Arc<RegionRegistry>,
    /// `None` until a new replica has received its first snapshot.
    region: Option<Region>,
    applied_index: u64,
    /// Set once the region has been merged into another, which then owns its data.
    is_absorbed: Arc<AtomicBool>,
    #[cfg(feature = "planted-bugs")]
    planted: Option<crate::planted::PlantedBug>,
}

/// Changes that have not been written to the engine yet.
#[derive(Default)]
struct PendingChanges {
    batch: TableBatch,
    // What the batch adds to the counters of the same names in `RegionEntry`.
    written_bytes: u64,
    written_keys: u64,
    deleted_keys: u64,
    region_event: Option<RegionEvent>,
}

/// A change to the region that is published in the registry after it has been written to the engine.
enum RegionEvent {
    /// The region's epoch or merge state changed.
    Changed,
    /// This new region was split off.
    SplitOff(Box<Region>),
    /// The region with this ID was merged into this one.
    Absorbed(u64),
}

/// One step of a merge, as it affects the region that applies it.
enum MergeStep<'a> {
    Freeze(PendingMerge),
    /// Takes over the range of this frozen source.
    Absorb(&'a Region),
    /// Leaves the region unfrozen at the next version. That both fences a target and thaws a source.
    FenceOrThaw,
}

impl RegionMachine {
    pub(crate) fn open(
        id: u64,
        tables: Tables,
        registry: Arc<RegionRegistry>,
    ) -> Result<RegionMachine, StorageError> {
        let region = tables.region_in(&tables.engine.snapshot()?, id)?;
        let applied_index = tables.applied_index(id)?;
        if let Some(region) = &region {
            registry.set(region);
        }
        let is_absorbed = registry.absorbed_flag(id);
        Ok(RegionMachine {
            id,
            tables,
            registry,
            is_absorbed,
            region,
            applied_index,
            #[cfg(feature = "planted-bugs")]
            planted: None,
        })
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn plant(&mut self, planted: Option<crate::planted::PlantedBug>) {
        self.planted = planted;
    }

    fn bug_cas_skips_flush(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::PlantedBug::SwapUnseen);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn bug_writes_applied_index_first(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::PlantedBug::AppliedFirst);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn bug_sends_incomplete_snapshot(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::PlantedBug::HalfSnapshot);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    /// Returns `region` unchanged, unless the planted bug drops its list of absorbed regions.
    fn bug_forgets_merge(&self, region: Region) -> Region {
        #[cfg(feature = "planted-bugs")]
        if self.planted == Some(crate::planted::PlantedBug::ForgottenMerge) {
            return Region {
                absorbed: Vec::new(),
                ..region
            };
        }
        region
    }

    fn bug_applies_outdated_decisions(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::PlantedBug::OutdatedDecision);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn bug_skips_restore_sync(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.planted == Some(crate::planted::PlantedBug::UnsyncedRestore);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    /// Writes the pending changes and the applied index in one atomic batch.
    fn flush(&mut self, pending: &mut PendingChanges, index: u64) -> Result<(), StorageError> {
        let mut changes = std::mem::take(pending);
        if self.bug_writes_applied_index_first() {
            let mut first = TableBatch::default();
            self.tables.put_applied(&mut first, self.id, index);
            self.tables.write_batch(first)?;
            self.tables.engine.persist()?;
        }
        self.tables.put_applied(&mut changes.batch, self.id, index);
        self.tables.write_batch(changes.batch)?;
        self.applied_index = index;
        if changes.written_keys > 0 || changes.deleted_keys > 0 {
            self.registry.record_writes(
                self.id,
                changes.written_bytes,
                changes.written_keys,
                changes.deleted_keys,
            );
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        data: &[u8],
        entry: &Committed<'_>,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        let command = Command::decode(data).map_err(|_| StorageError::Corrupt("entry of the log"))?;
        let Some(region) = &self.region else {
            return Err(StorageError::Corrupt("description of a region"));
        };
        // A command proposed before a split or merge may name keys that the region no longer owns, so it
        // applies only at the version it was proposed for. A frozen region accepts nothing but a thaw.
        let is_frozen = region.merging.is_some();
        let is_thaw = matches!(command.action, Some(CommandAction::Thaw(_)));
        if command.version != region.epoch.version || (is_frozen && !is_thaw) {
            return Ok(Outcome::stale());
        }

        // Before a command that reads from the engine or changes the region's version, the earlier entries of
        // this batch are flushed.
        let previous_index = entry.index - 1;
        let outcome = match command.action {
            Some(CommandAction::Raw(write)) => self.apply_raw_write(write, pending),
            Some(CommandAction::Decision(decision)) => self.apply_decision(decision, pending)?,
            Some(CommandAction::Appoint(appoint)) => self.apply_appointment(&appoint, entry, pending),
            Some(CommandAction::FollowerRead(_)) => self.apply_follower_read(entry.index, pending),
            Some(CommandAction::Cas(cas)) => {
                if !self.bug_cas_skips_flush() {
                    self.flush(pending, previous_index)?;
                }
                self.apply_cas(cas, command.now_s, pending)?
            }
            Some(CommandAction::Split(split)) => {
                self.flush(pending, previous_index)?;
                self.apply_split(&split, pending)
            }
            Some(CommandAction::Freeze(merging)) => {
                self.flush(pending, previous_index)?;
                self.apply_merge_step(&MergeStep::Freeze(merging), pending)?
            }
            Some(CommandAction::Absorb(source)) => {
                self.flush(pending, previous_index)?;
                self.apply_merge_step(&MergeStep::Absorb(&source), pending)?
            }
            Some(CommandAction::Fence(_) | CommandAction::Thaw(_)) => {
                self.flush(pending, previous_index)?;
                self.apply_merge_step(&MergeStep::FenceOrThaw, pending)?
            }
            Some(CommandAction::Expire(expire)) => {
                self.flush(pending, previous_index)?;
                self.apply_expire(expire, command.now_s, pending)?
            }
            Some(CommandAction::Txn(command)) => {
                self.flush(pending, previous_index)?;
                let outcome = self.apply_txn(command, pending)?;
                // The command took no latches, so decisions that were made without its changes are outdated.
                if !pending.batch.is_empty()
                    && let Some(decider) = self.decider()
                {
                    let basis = entry.index;
                    self.set_decider(Some(Decider { basis, ..decider }), pending);
                }
                outcome
            }
            None => {
                return Err(StorageError::Corrupt(
                    "entry of the log (a later release wrote it)",
                ));
            }
        };
        Ok(outcome)
    }

    fn contains_key(&self, key: &[u8]) -> bool {
        self.region.as_ref().is_some_and(|region| region.contains(key))
    }

    fn covers_range(&self, range: &KeyRange) -> bool {
        self.region
            .as_ref()
            .is_some_and(|region| region.covers(&range.start, &range.end))
    }

    fn apply_raw_write(&self, write: RawWrite, pending: &mut PendingChanges) -> Outcome {
        let is_in_region = write.deletes.iter().all(|key| self.contains_key(key))
            && write.puts.iter().all(|put| self.contains_key(&put.key))
            && write.ranges.iter().all(|range| self.covers_range(range));
        if !is_in_region {
            return Outcome::stale();
        }
        for range in write.ranges {
            let has_encoded_keys = false;
            let range = Tables::table_bounds(&range.start, &range.end, has_encoded_keys);
            pending.batch.delete_range(&self.tables.raw, as_slices(&range));
            pending.written_keys += 1;
            pending.deleted_keys = UNKNOWN_AMOUNT;
        }
        for key in write.deletes {
            pending.batch.delete(&self.tables.raw, key);
            pending.written_keys += 1;
            pending.deleted_keys = pending.deleted_keys.saturating_add(1);
        }
        for put in write.puts {
            pending.written_bytes += (put.key.len() + put.value.len()) as u64;
            pending.written_keys += 1;
            // Copy the value: the engine may retain it, and it is a slice of the whole request.
            pending.batch.put(&self.tables.raw, &put.key, put.value.to_vec());
        }
        Outcome::default()
    }

    fn apply_cas(
        &self,
        cas: RawCas,
        now_s: u64,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        if !self.contains_key(&cas.key) {
            return Ok(Outcome::stale());
        }
        let stored = self.tables.engine.get(&self.tables.raw, &cas.key)?;
        let current = match stored {
            None => None,
            Some(bytes) => {
                let value = RawValue::decode(bytes).ok_or(StorageError::Corrupt("raw value"))?;
                value.is_alive(now_s).then_some(value.value)
            }
        };
        let swapped = cas_succeeds(current.as_ref(), cas.expected.as_ref());
        if swapped {
            pending.written_keys += 1;
            match cas.value {
                Some(value) => {
                    pending.written_bytes += (cas.key.len() + value.len()) as u64;
                    pending.batch.put(&self.tables.raw, &cas.key, value.to_vec());
                }
                None => pending.batch.delete(&self.tables.raw, cas.key),
            }
        }
        Ok(Outcome {
            swapped,
            previous: current,
            ..Outcome::default()
        })
    }

    /// Deletes the given keys if they have expired. A key that was rewritten after the leader's scan is kept.
    fn apply_expire(
        &self,
        expire: Expire,
        now_s: u64,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        for key in expire.keys {
            if !self.contains_key(&key) {
                continue;
            }
            if let Some(stored) = self.tables.engine.get(&self.tables.raw, &key)? {
                let value = RawValue::decode(stored).ok_or(StorageError::Corrupt("raw value"))?;
                if !value.is_alive(now_s) {
                    pending.written_keys += 1;
                    pending.deleted_keys += 1;
                    pending.batch.delete(&self.tables.raw, &key);
                }
            }
        }
        Ok(Outcome::default())
    }

    fn decider(&self) -> Option<Decider> {
        self.region.as_ref()?.decider
    }

    fn set_decider(&mut self, decider: Option<Decider>, pending: &mut PendingChanges) {
        if let Some(region) = &mut self.region {
            region.decider = decider;
            self.tables.put_region(&mut pending.batch, region);
        }
    }

    fn apply_appointment(
        &mut self,
        appoint: &Appoint,
        entry: &Committed<'_>,
        pending: &mut PendingChanges,
    ) -> Outcome {
        let current_appointment = self.decider().map_or(0, |decider| decider.appointed_at);
        if appoint.term == entry.term && appoint.replaces == current_appointment {
            let decider = Decider {
                store: appoint.store,
                term: appoint.term,
                appointed_at: entry.index,
                basis: entry.index,
                sees_all_reads: true,
            };
            self.set_decider(Some(decider), pending);
        }
        Outcome::default()
    }

    fn apply_follower_read(&mut self, index: u64, pending: &mut PendingChanges) -> Outcome {
        if let Some(decider) = self.decider().filter(|decider| decider.sees_all_reads) {
            let decider = Decider {
                basis: index,
                sees_all_reads: false,
                ..decider
            };
            self.set_decider(Some(decider), pending);
        }
        Outcome::default()
    }

    fn apply_decision(
        &self,
        decision: DecidedChanges,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        let is_current = self
            .decider()
            .is_some_and(|decider| decider.basis == decision.basis);
        if !is_current && !self.bug_applies_outdated_decisions() {
            return Ok(Outcome::default());
        }
        let (bytes, keys) = mvcc::stage(&self.tables, &mut pending.batch, decision.changes)?;
        pending.written_bytes += bytes;
        pending.written_keys += keys;
        Ok(Outcome {
            swapped: true,
            ..Outcome::default()
        })
    }

    fn apply_txn(
        &mut self,
        command: TxnCommand,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        let action = command.action.ok_or(StorageError::Corrupt(
            "entry of the log (a later release wrote it)",
        ))?;
        match &action {
            TxnAction::Collect(request) => self.apply_gc(request, pending),
            TxnAction::Destroy(range) => Ok(self.apply_destroy(range, pending)),
            step => self.apply_txn_step(step, pending),
        }
    }

    /// Deletes all transactional data in a range.
    fn apply_destroy(&self, range: &KeyRange, pending: &mut PendingChanges) -> Outcome {
        if !self.covers_range(range) {
            return Outcome::stale();
        }
        self.tables
            .delete_txn_data(&mut pending.batch, &range.start, &range.end);
        pending.written_keys += 1;
        pending.deleted_keys = UNKNOWN_AMOUNT;
        Outcome {
            txn: Some(TxnOutcome::default()),
            ..Outcome::default()
        }
    }

    /// Applies a step of the transaction protocol, such as a prewrite or a commit.
    fn apply_txn_step(
        &self,
        action: &TxnAction,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        let Some(region) = &self.region else {
            return Ok(Outcome::stale());
        };
        let snapshot = self.tables.snapshot()?;
        let evaluation = evaluate(&Mvcc::new(&self.tables, &snapshot), region, action)?;
        let Some((changes, outcome)) = evaluation else {
            // One of the keys is outside the region.
            return Ok(Outcome::stale());
        };
        let changes = changes.into_iter().map(mvcc::encode_change);
        let (bytes, keys) = mvcc::stage(&self.tables, &mut pending.batch, changes)?;
        pending.written_bytes += bytes;
        pending.written_keys += keys;
        Ok(Outcome {
            txn: Some(outcome),
            ..Outcome::default()
        })
    }

    /// Removes old versions and, in the same batch, raises the region's garbage-collected timestamp, so that
    /// requests which would need those versions are rejected.
    fn apply_gc(&mut self, request: &Collect, pending: &mut PendingChanges) -> Result<Outcome, StorageError> {
        if !request.keys.iter().all(|key| self.contains_key(key)) {
            return Ok(Outcome::stale());
        }
        let snapshot = self.tables.snapshot()?;
        let mvcc = Mvcc::new(&self.tables, &snapshot);
        let mut remaining = request.limit as usize;
        for key in &request.keys {
            let garbage = txn::collect(&mvcc, key, request.safe_point, remaining)?;
            remaining -= garbage.records;
            let changes = garbage.changes.into_iter().map(mvcc::encode_change);
            mvcc::stage(&self.tables, &mut pending.batch, changes)?;
        }
        if let Some(region) = &mut self.region
            && region.collected < request.safe_point
        {
            region.collected = request.safe_point;
            self.tables.put_region(&mut pending.batch, region);
            self.registry.set(region);
        }
        let removed = request.limit as usize - remaining;
        pending.deleted_keys = pending.deleted_keys.saturating_add(removed as u64);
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
    fn apply_split(&mut self, split: &Split, pending: &mut PendingChanges) -> Outcome {
        let Some(region) = &self.region else {
            return Outcome::stale();
        };
        if region.replicas.iter().any(|r| r.learner) {
            return Outcome::refused("a region cannot be split while it has a learner");
        }
        match without_decider(region.clone()).split(&split.split_key, split.new_region_id) {
            Err(error) => Outcome::refused(error),
            Ok((lower, upper)) => {
                self.tables.put_region(&mut pending.batch, &lower);
                self.tables.put_region(&mut pending.batch, &upper);
                self.region = Some(lower);
                pending.region_event = Some(RegionEvent::SplitOff(Box::new(upper)));
                Outcome::default()
            }
        }
    }

    /// Applies one step of a merge (see `flaredb_core::merge`). An absorbed region's description is deleted
    /// in the same batch as the entry's applied index.
    fn apply_merge_step(
        &mut self,
        step: &MergeStep<'_>,
        pending: &mut PendingChanges,
    ) -> Result<Outcome, StorageError> {
        let Some(region) = &self.region else {
            return Ok(Outcome::stale());
        };
        let transition = match step {
            MergeStep::Freeze(merging) => region.freeze(*merging),
            MergeStep::Absorb(source) => region.absorb(source),
            MergeStep::FenceOrThaw => Ok(region.thaw()),
        };
        let next = match transition {
            Ok(next) => self.bug_forgets_merge(without_decider(next)),
            Err(error) => return Ok(Outcome::refused(error)),
        };
        pending.region_event = Some(RegionEvent::Changed);
        if let MergeStep::Absorb(source) = step {
            // A merge moves no data, so the source's local replica must have applied its whole log up to the
            // freeze.
            let local_source = self
                .tables
                .region_in(&self.tables.engine.snapshot()?, source.id)?;
            if local_source.is_none_or(|local_source| local_source.merging != source.merging) {
                return Err(StorageError::Unfrozen(source.id));
            }
            self.tables.delete_region(&mut pending.batch, source);
            pending.region_event = Some(RegionEvent::Absorbed(source.id));
        }
        self.tables.put_region(&mut pending.batch, &next);
        self.region = Some(next);
        Ok(Outcome::default())
    }

    fn apply_membership(&mut self, membership: &Membership, pending: &mut PendingChanges) {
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

    /// Writes the changes up to the entry `index`, which has caused `event`, and then publishes the event.
    fn flush_and_publish(
        &mut self,
        pending: &mut PendingChanges,
        index: u64,
        event: &RegionEvent,
    ) -> Result<(), StorageError> {
        self.flush(pending, index)?;
        if matches!(event, RegionEvent::SplitOff(_)) {
            // Sync before the new region starts, because its log assumes that the split left its keys here.
            // Otherwise a power cut could lose the split. The parent might then catch up by a snapshot that
            // lacks those keys, and the new log would be applied to missing data.
            self.tables.engine.persist()?;
        }
        self.publish(event);
        Ok(())
    }

    /// Applies the entries and returns a response for each. Only a command has a non-empty response.
    fn apply_all(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, StorageError> {
        let mut pending = PendingChanges::default();
        let mut responses = Vec::with_capacity(entries.len());
        let mut last_index = self.applied_index;
        for entry in entries {
            // An appointment ends with its term. A former leader's decision can be forwarded into a later one.
            if self.decider().is_some_and(|decider| decider.term != entry.term) {
                self.set_decider(None, &mut pending);
            }
            let mut response = Bytes::new();
            match entry.payload {
                Payload::Command(data) => {
                    let outcome = self.apply_command(data, entry, &mut pending)?;
                    response = outcome.encode_to_vec().into();
                    if let Some(event) = pending.region_event.take() {
                        self.flush_and_publish(&mut pending, entry.index, &event)?;
                    }
                }
                Payload::Membership(membership) => {
                    self.apply_membership(membership, &mut pending);
                    self.flush(&mut pending, entry.index)?;
                    if let Some(region) = &self.region {
                        self.registry.set(region);
                    }
                }
                Payload::Noop => {}
            }
            responses.push(response);
            last_index = entry.index;
        }
        if last_index > self.applied_index {
            self.flush(&mut pending, last_index)?;
        }
        Ok(responses)
    }

    /// Publishes a region change in the registry. The updates are ordered so that no key is ever in two
    /// regions.
    fn publish(&self, event: &RegionEvent) {
        let Some(region) = &self.region else { return };
        if let RegionEvent::Absorbed(source) = event {
            self.registry.mark_absorbed(*source);
        }
        self.registry.set(region);
        if let RegionEvent::SplitOff(upper) = event {
            self.registry.set(upper);
        }
        let has_new_boundaries = !matches!(event, RegionEvent::Changed);
        if has_new_boundaries {
            self.registry.invalidate_size(region.id);
        }
        self.registry.boundaries_changed.notify_one();
    }
}

fn boundary_change(entry: &Committed<'_>) -> Option<BoundaryChange> {
    match entry.payload {
        Payload::Command(data) => BoundaryChange::of_command(data),
        Payload::Noop | Payload::Membership(_) => None,
    }
}

fn is_absorb(entry: &Committed<'_>) -> bool {
    boundary_change(entry) == Some(BoundaryChange::Absorb)
}

impl StateMachine for RegionMachine {
    fn applied_index(&self) -> u64 {
        self.applied_index
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let registry = self.registry.clone();
        let _merge_lock = entries.iter().any(is_absorb).then(|| registry.merge_lock());
        Ok(self.apply_all(entries)?)
    }

    fn set_log_sync(&mut self, sync_log: LogSync) {
        self.tables.engine.set_write_ahead(sync_log);
    }

    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        if self.tables.engine.is_backlogged() {
            // Entries wait for room on the worker. A merge must not, because it changes another region, whose
            // entries Raft's thread could be applying.
            return entries.iter().take_while(|entry| is_absorb(entry)).count();
        }
        // A split waits for a checkpoint.
        entries
            .iter()
            .take_while(|entry| boundary_change(entry) != Some(BoundaryChange::Split))
            .count()
    }

    fn apply_slow(&mut self, entry: Committed<'_>) -> Result<Vec<Bytes>, MachineError> {
        self.tables.engine.wait_for_room()?;
        let is_frozen = self
            .region
            .as_ref()
            .is_some_and(|region| region.merging.is_some());
        if !is_frozen {
            return self.apply(&[entry]);
        }
        let registry = self.registry.clone();
        let _merge_lock = registry.merge_lock();
        if self.has_ended() {
            return Ok(vec![Outcome::stale().encode_to_vec().into()]);
        }
        Ok(self.apply_all(&[entry])?)
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let engine = self.tables.engine.clone();
        let applied = self.applied_index;
        Box::new(move || {
            engine.persist()?;
            Ok(applied)
        })
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        let region = self
            .region
            .clone()
            .ok_or(StorageError::Corrupt("description of a region"))?;
        let snapshot = self.tables.engine.snapshot()?;
        // With the planted bug, the snapshot omits every third pair.
        let skip_every = self.bug_sends_incomplete_snapshot().then_some(3);
        Ok(Box::new(RegionSnapshotSource::new(
            self.tables.clone(),
            snapshot,
            region,
            skip_every,
        )))
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(RegionSnapshotSink::new(
            self.tables.clone(),
            self.registry.clone(),
            self.id,
        )))
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let sink: Box<dyn std::any::Any> = sink;
        let mut sink = sink
            .downcast::<RegionSnapshotSink>()
            .map_err(|_| StorageError::Corrupt("snapshot (another machine's)"))?;
        let installation = sink.prepare(self.region.as_ref(), index)?;

        // The target of a merge may absorb this region at any moment, and then owns its keys.
        let merge_lock = self.registry.merge_lock();
        if self.has_ended() {
            sink.discard()?;
        } else {
            self.tables.write_batch(installation.batch)?;
            for id in installation.absorbed {
                self.registry.mark_absorbed(id);
            }
        }
        drop(merge_lock);
        if !self.bug_skips_restore_sync() {
            self.tables.engine.persist()?;
        }

        let _merge_lock = self.registry.merge_lock();
        self.applied_index = index;
        if !self.has_ended() {
            self.registry.set(&installation.region);
            self.registry.invalidate_size(self.id);
            self.region = Some(installation.region);
        }
        Ok(())
    }

    fn has_ended(&self) -> bool {
        self.is_absorbed.load(Ordering::Relaxed)
    }

    fn remove(&mut self) -> Result<(), MachineError> {
        // The data of an absorbed region belongs to the merge target and must not be deleted.
        if let Some(region) = &self.region
            && !self.has_ended()
        {
            let mut batch = TableBatch::default();
            self.tables.delete_data(&mut batch, &region.start, &region.end);
            self.tables.delete_region(&mut batch, region);
            self.tables.write_batch(batch)?;
        }
        self.tables.engine.persist()?;
        self.registry.remove(self.id);
        Ok(())
    }
}
