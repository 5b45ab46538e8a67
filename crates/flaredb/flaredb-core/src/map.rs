//! The region map: the placement driver's view of all regions, built from the reports of their leaders.
//!
//! Reports can arrive late or out of order. Epochs and Raft terms decide which one is newer, so a stale
//! report never replaces a newer state. The map can have gaps, for example until both halves of a split have
//! reported.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::keys::{self, KeyspaceId, Mode};
use crate::region::{Epoch, Region};

/// A region with its leader and statistics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub region: Region,
    /// The leader's store ID as last reported, or 0 before the first report.
    pub leader: u64,
    /// The Raft term of the last report.
    pub term: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// Approximate size in bytes.
    pub bytes: u64,
    /// Whether the leader has measured `keys` and `bytes`. If not, they are unreliable.
    pub measured: bool,
    /// Recent requests per second.
    pub load: u64,
    /// When the region's boundaries last changed, in milliseconds on the caller's clock. The caller sets it
    /// to the time of the report, and the map keeps the earlier time if the version is unchanged.
    pub boundaries_since_ms: u64,
    /// When the leader last changed, on the same clock. The map keeps the earlier time if the leader is
    /// unchanged.
    pub leader_since_ms: u64,
}

/// The effect of a leader's report on the map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportOutcome {
    /// The report is older than the map's state and is ignored.
    Stale,
    /// The region is unchanged and need not be persisted. Its leader may have changed.
    Unchanged,
    /// The region is new or changed and must be persisted.
    Changed {
        /// IDs of the overlapping regions that it replaces, which must be deleted.
        replaced: Vec<u64>,
    },
}

/// All regions, indexed by ID and by start key.
#[derive(Clone, Debug, Default)]
pub struct RegionMap {
    entries: BTreeMap<u64, Entry>,
    ids_by_start: BTreeMap<Bytes, u64>,
}

/// Returns whether epoch `a` is newer than `b`. The version is compared first.
fn is_newer(a: Epoch, b: Epoch) -> bool {
    a.version > b.version || (a.version == b.version && a.conf_ver > b.conf_ver)
}

impl RegionMap {
    /// Adds a region that was loaded from persistent storage.
    pub fn load(&mut self, region: Region) {
        self.insert(Entry {
            region,
            ..Entry::default()
        });
    }

    /// Inserts or replaces an entry, keeping what is still valid of the region's previous entry.
    fn insert(&mut self, mut entry: Entry) {
        if let Some(known) = self.entries.get(&entry.region.id) {
            let has_same_boundaries = known.region.epoch.version == entry.region.epoch.version;
            if has_same_boundaries {
                entry.boundaries_since_ms = known.boundaries_since_ms;
                // A new leader has not measured the region yet. Keep the old figures so that it does not
                // appear empty.
                if !entry.measured {
                    entry.bytes = known.bytes;
                    entry.keys = known.keys;
                }
            }
            if known.leader == entry.leader {
                entry.leader_since_ms = known.leader_since_ms;
            }
        }
        self.remove(entry.region.id);
        self.ids_by_start
            .insert(entry.region.start.clone(), entry.region.id);
        self.entries.insert(entry.region.id, entry);
    }

    fn remove(&mut self, id: u64) {
        // The start key may already belong to another region, whose index entry must stay.
        if let Some(old) = self.entries.remove(&id)
            && self.ids_by_start.get(&old.region.start) == Some(&id)
        {
            self.ids_by_start.remove(&old.region.start);
        }
    }

    /// Returns the effect that a report would have, without applying it.
    pub fn classify_report(&self, entry: &Entry) -> ReportOutcome {
        let region = &entry.region;
        if let Some(known) = self.entries.get(&region.id) {
            if is_newer(known.region.epoch, region.epoch) || known.term > entry.term {
                return ReportOutcome::Stale;
            }
            if known.region == *region {
                return ReportOutcome::Unchanged;
            }
        }
        let mut replaced = Vec::new();
        for other in self.overlapping(&region.start, &region.end) {
            if other.region.id == region.id {
                continue;
            }
            // Splits and merges raise the version, so of two overlapping regions the one with the higher
            // version is current.
            if other.region.epoch.version >= region.epoch.version {
                return ReportOutcome::Stale;
            }
            replaced.push(other.region.id);
        }
        ReportOutcome::Changed { replaced }
    }

    /// Applies a report unless it is stale.
    pub fn apply_report(&mut self, entry: Entry) -> ReportOutcome {
        let outcome = self.classify_report(&entry);
        match &outcome {
            ReportOutcome::Stale => return outcome,
            ReportOutcome::Unchanged => {}
            ReportOutcome::Changed { replaced } => replaced.iter().for_each(|id| self.remove(*id)),
        }
        self.insert(entry);
        outcome
    }

    /// Returns the region that contains `key`.
    pub fn find(&self, key: &[u8]) -> Option<&Entry> {
        let (_, id) = self
            .ids_by_start
            .range(..=Bytes::copy_from_slice(key))
            .next_back()?;
        self.entries.get(id).filter(|entry| entry.region.contains(key))
    }

    /// Returns the region that immediately precedes the one containing `key`, or `None` if there is none or
    /// the map has a gap there.
    pub fn find_before(&self, key: &[u8]) -> Option<&Entry> {
        let start = self.find(key)?.region.start.clone();
        let (_, id) = self.ids_by_start.range(..start.clone()).next_back()?;
        self.entries.get(id).filter(|entry| entry.region.end == start)
    }

    pub fn get(&self, id: u64) -> Option<&Entry> {
        self.entries.get(&id)
    }

    /// Returns the regions that overlap the range, in key order. An empty `end` means unbounded.
    pub fn overlapping<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a Entry> + 'a {
        // Begin at the last region that starts at or before `start`, because it may reach into the range.
        let first = self
            .ids_by_start
            .range(..=Bytes::copy_from_slice(start))
            .next_back();
        let from = first.map_or_else(Bytes::new, |(key, _)| key.clone());
        self.ids_by_start
            .range(from..)
            .filter_map(|(_, id)| self.entries.get(id))
            .take_while(move |entry| end.is_empty() || entry.region.start.as_ref() < end)
            .filter(move |entry| entry.region.overlaps(start, end))
    }

    /// Returns the splits that are needed to give `keyspace` its own regions, as pairs of region ID and split
    /// key.
    pub fn missing_splits(&self, keyspace: KeyspaceId) -> Vec<(u64, Bytes)> {
        let mut splits = Vec::new();
        for mode in [Mode::Raw, Mode::Txn] {
            let (start, end) = keys::bounds(mode, keyspace);
            for boundary in [start, end] {
                if let Some(entry) = self.find(&boundary)
                    && entry.region.start != boundary
                {
                    splits.push((entry.region.id, boundary));
                }
            }
        }
        splits
    }

    /// Iterates over all regions in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.ids_by_start.values().filter_map(|id| self.entries.get(id))
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::{first_gap_or_overlap, initial_layout};

    fn entry(region: &Region, term: u64) -> Entry {
        Entry {
            region: region.clone(),
            leader: 1,
            term,
            ..Entry::default()
        }
    }

    /// Returns a map with one region, with ID 1, that covers the whole key space.
    fn single_region_map() -> (RegionMap, Region) {
        let mut map = RegionMap::default();
        let stores = [1];
        let first_id = 1;
        let regions = initial_layout(&[], &stores, first_id);
        let region = regions[0].clone();
        map.load(region.clone());
        (map, region)
    }

    #[test]
    fn halves_of_a_split_can_report_in_either_order() {
        for upper_first in [true, false] {
            let (mut map, region) = single_region_map();
            let (low, high) = region.split(b"m", 2).unwrap();
            let mut order = [low.clone(), high.clone()];
            if upper_first {
                order.reverse();
            }
            for half in &order {
                assert!(matches!(
                    map.apply_report(entry(half, 5)),
                    ReportOutcome::Changed { .. }
                ));
            }
            assert_eq!(first_gap_or_overlap(map.iter().map(|e| &e.region)), None);
            assert_eq!(map.find(b"a").unwrap().region.id, 1);
            assert_eq!(map.find(b"m").unwrap().region.id, 2);
            assert_eq!(map.find_before(b"m").unwrap().region.id, 1);
            assert!(map.find_before(b"a").is_none());
            // A report from before the split is stale, even with a higher term.
            assert_eq!(map.apply_report(entry(&region, 9)), ReportOutcome::Stale);
            assert_eq!(map.len(), 2);
            let ids = |start: &'static [u8], end: &'static [u8]| {
                map.overlapping(start, end)
                    .map(|e| e.region.id)
                    .collect::<Vec<_>>()
            };
            assert_eq!(ids(b"", b""), [1, 2]);
            assert_eq!(ids(b"a", b"m"), [1]);
            assert_eq!(ids(b"m", b"n"), [2]);
            assert_eq!(ids(b"l", b"n"), [1, 2]);
        }
    }

    #[test]
    fn merged_region_replaces_its_source() {
        let (mut map, region) = single_region_map();
        // Four regions in key order, of which `target` absorbs `source`. A merge needs both to be within one
        // keyspace, so the unbounded ends are split off.
        let (low, high) = region.split(b"r\0\0\0m", 2).unwrap();
        let (first, target) = low.split(b"r\0\0\0b", 3).unwrap();
        let (source, last) = high.split(b"r\0\0\0y", 4).unwrap();
        for part in [&first, &target, &source, &last] {
            map.apply_report(entry(part, 5));
        }

        // The source is frozen, which is the first step of a merge, and then absorbed.
        let merging = crate::merge::PendingMerge {
            target: target.id,
            epoch: target.epoch,
        };
        let frozen = source.freeze(merging).unwrap();
        map.apply_report(entry(&frozen, 5));
        let merged = target.absorb(&frozen).unwrap();
        assert_eq!(
            map.apply_report(entry(&merged, 5)),
            ReportOutcome::Changed {
                replaced: vec![source.id]
            }
        );
        assert_eq!(first_gap_or_overlap(map.iter().map(|e| &e.region)), None);

        // Reports from before the merge are stale, even with a higher term.
        for old in [&source, &frozen, &target] {
            assert_eq!(map.apply_report(entry(old, 9)), ReportOutcome::Stale);
        }
        assert_eq!(map.len(), 3);
    }

    #[test]
    fn new_keyspace_is_split_from_unassigned_ranges() {
        let mut map = RegionMap::default();
        for region in initial_layout(&[keys::DEFAULT], &[1], 1) {
            map.load(region);
        }
        let id = KeyspaceId(5);
        // Carry out the first missing split until none is left. Each splits a region outside all keyspaces.
        for new_region_id in 100.. {
            let Some((region_id, split_key)) = map.missing_splits(id).first().cloned() else {
                break;
            };
            let whole = map.get(region_id).unwrap().region.clone();
            assert_eq!(whole.keyspace(), None);
            let (low, high) = whole.split(&split_key, new_region_id).unwrap();
            map.apply_report(entry(&low, 1));
            map.apply_report(entry(&high, 1));
        }
        for mode in [Mode::Raw, Mode::Txn] {
            let (start, _) = keys::bounds(mode, id);
            assert_eq!(map.find(&start).unwrap().region.keyspace(), Some((mode, id)));
        }
        assert_eq!(first_gap_or_overlap(map.iter().map(|entry| &entry.region)), None);
    }

    #[test]
    fn report_with_older_term_or_epoch_is_stale() {
        let (mut map, region) = single_region_map();
        assert_eq!(map.apply_report(entry(&region, 5)), ReportOutcome::Unchanged);
        assert_eq!(map.apply_report(entry(&region, 4)), ReportOutcome::Stale);

        // A change of the replicas advances the epoch. The old epoch is then stale, even with a higher term.
        let mut moved = region.clone();
        moved.set_replicas(vec![]);
        assert!(matches!(
            map.apply_report(entry(&moved, 5)),
            ReportOutcome::Changed { .. }
        ));
        assert_eq!(map.apply_report(entry(&region, 6)), ReportOutcome::Stale);
    }
}
