//! The in-memory registry of this store's regions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flaredb_core::region::Region;
use tokio::sync::Notify;

use crate::load::Load;
use crate::session::Sessions;

/// The value of a write counter when the size of the change is unknown. It exceeds every threshold, so the
/// region is soon measured (scanned for its size) again.
pub(crate) const UNKNOWN_AMOUNT: u64 = u64::MAX / 2;

/// The applied state of this store's regions, shared by the state machines, request handlers and background
/// tasks.
#[derive(Debug, Default)]
pub(crate) struct RegionRegistry {
    regions: Mutex<BTreeMap<u64, RegionEntry>>,
    /// A flag for each state machine, set once its region has been merged into another.
    absorbed_flags: Mutex<BTreeMap<u64, Arc<AtomicBool>>>,
    /// The descriptions in the snapshots that were accepted and are not installed yet.
    accepted_snapshots: Mutex<BTreeMap<u64, Region>>,
    merge_lock: Mutex<()>,
    pub(crate) sessions: Sessions,
    /// Notified when a region is added (including by its first snapshot) or merged away.
    pub(crate) changed: Notify,
    /// Notified when a region is frozen for a merge.
    pub(crate) frozen: Notify,
    /// Notified when region boundaries change. The placement driver must learn of that quickly, because
    /// clients get their routes from it.
    pub(crate) boundaries_changed: Notify,
}

/// A region's description, with its size and write statistics.
#[derive(Clone, Debug)]
pub(crate) struct RegionEntry {
    pub(crate) region: Region,
    /// Bytes written since the last measurement.
    pub(crate) written_bytes: u64,
    /// Keys written since the last measurement.
    pub(crate) written_keys: u64,
    /// Keys deleted since the last measurement.
    pub(crate) deleted_keys: u64,
    /// Whether a measurement has completed. False before the first one, and while another is running.
    pub(crate) has_measurement: bool,
    /// The size at the last measurement. See [`RegionEntry::estimated_bytes`] for the current size.
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// Number of write batches since the process started.
    pub(crate) writes: u64,
    pub(crate) load: Load,
}

impl RegionEntry {
    /// Returns whether `bytes` and `keys` are valid: a measurement has completed, and no change of unknown
    /// size has happened since.
    pub(crate) fn is_measured(&self) -> bool {
        self.has_measurement && self.written_bytes < UNKNOWN_AMOUNT
    }

    /// Returns the last measured size plus the bytes written since.
    pub(crate) fn estimated_bytes(&self) -> u64 {
        if !self.is_measured() {
            return self.bytes;
        }
        self.bytes.saturating_add(self.written_bytes)
    }
}

impl RegionRegistry {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, RegionEntry>> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn accepted_snapshots(&self) -> MutexGuard<'_, BTreeMap<u64, Region>> {
        self.accepted_snapshots
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the lock under which regions are absorbed. A worker thread holds it while it changes a region
    /// that Raft's thread could absorb.
    pub(crate) fn merge_lock(&self) -> MutexGuard<'_, ()> {
        self.merge_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, id: u64) -> Option<Region> {
        self.lock().get(&id).map(|entry| entry.region.clone())
    }

    /// Returns the region and counts one request towards its load.
    pub(crate) fn get_for_request(&self, id: u64) -> Option<Region> {
        let mut regions = self.lock();
        let entry = regions.get_mut(&id)?;
        entry.load.count_request();
        Some(entry.region.clone())
    }

    pub(crate) fn all(&self) -> Vec<Region> {
        self.matching(|_| true)
    }

    pub(crate) fn matching(&self, predicate: impl Fn(&Region) -> bool) -> Vec<Region> {
        let regions = self.lock();
        regions
            .values()
            .map(|entry| &entry.region)
            .filter(|region| predicate(region))
            .cloned()
            .collect()
    }

    /// Inserts or updates a region's description. The decider is left out, because it is valid only together
    /// with a snapshot of the data.
    pub(crate) fn set(&self, region: &Region) {
        let region = &without_decider(region.clone());
        let mut regions = self.lock();
        if region.merging.is_some() {
            self.frozen.notify_one();
        }
        match regions.get_mut(&region.id) {
            Some(entry) => entry.region = region.clone(),
            None => {
                self.boundaries_changed.notify_one();
                // The size of a new region is unknown, so have it measured soon.
                let entry = RegionEntry {
                    region: region.clone(),
                    written_bytes: UNKNOWN_AMOUNT,
                    written_keys: UNKNOWN_AMOUNT,
                    deleted_keys: 0,
                    has_measurement: false,
                    bytes: 0,
                    keys: 0,
                    writes: 0,
                    load: Load::default(),
                };
                regions.insert(region.id, entry);
                drop(regions);
                self.changed.notify_one();
            }
        }
    }

    pub(crate) fn record_writes(&self, id: u64, bytes: u64, keys: u64, deleted: u64) {
        if let Some(entry) = self.lock().get_mut(&id) {
            entry.written_bytes = entry.written_bytes.saturating_add(bytes);
            entry.written_keys = entry.written_keys.saturating_add(keys);
            entry.deleted_keys = entry.deleted_keys.saturating_add(deleted);
            if keys > 0 {
                entry.writes += 1;
            }
        }
    }

    fn lock_absorbed_flags(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<AtomicBool>>> {
        self.absorbed_flags.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the flag that is set once the region has been merged into another.
    pub(crate) fn absorbed_flag(&self, id: u64) -> Arc<AtomicBool> {
        self.lock_absorbed_flags().entry(id).or_default().clone()
    }

    /// Records that a region was merged into another, which stops its state machine.
    pub(crate) fn mark_absorbed(&self, id: u64) {
        self.lock().remove(&id);
        self.sessions.remove(id);
        self.absorbed_flag(id).store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Returns the regions that were merged away but whose Raft groups have not been removed yet.
    pub(crate) fn absorbed_regions(&self) -> Vec<u64> {
        let flags = self.lock_absorbed_flags();
        let absorbed = flags
            .iter()
            .filter(|(_, absorbed)| absorbed.load(Ordering::Relaxed));
        absorbed.map(|(id, _)| *id).collect()
    }

    /// Removes all state of a region whose Raft group is being removed.
    pub(crate) fn remove(&self, id: u64) {
        self.lock().remove(&id);
        self.sessions.remove(id);
        self.lock_absorbed_flags().remove(&id);
    }

    /// Returns the regions that are frozen for a merge.
    pub(crate) fn all_frozen(&self) -> Vec<Region> {
        self.matching(|region| region.merging.is_some())
    }

    /// Marks the region for a new measurement, for example after a split, a snapshot or a large deletion.
    pub(crate) fn invalidate_size(&self, id: u64) {
        let deleted_keys = 0;
        self.record_writes(id, UNKNOWN_AMOUNT, UNKNOWN_AMOUNT, deleted_keys);
    }
}

pub(crate) fn without_decider(region: Region) -> Region {
    Region {
        decider: None,
        ..region
    }
}
