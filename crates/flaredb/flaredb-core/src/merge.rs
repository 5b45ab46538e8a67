//! The region merge protocol: a target region absorbs a neighbouring source region.
//!
//! ```text
//!   source:  serving --freeze--> frozen --absorbed by the target--> removed
//!               ^-------thaw-------'
//!   target:  absorbs the source only while it is still in the epoch recorded by the freeze
//! ```
//! The commit point is a single entry in the target's Raft log, which absorbs the source. The entry is valid
//! only in one epoch of the target, and each region records the IDs that it has absorbed. Any state of the
//! target after that epoch therefore shows the final outcome ([`fate`]), and a source that was not absorbed
//! is thawed. To abort a merge, the source's leader first advances the target's epoch, so that a delayed
//! entry cannot absorb a thawed source.
//!
//! Before the merge commits, every store with a replica of the target must have the frozen source on disk
//! ([`next`]). Absorbing then only changes boundaries and moves no data. A target replica that catches up by
//! snapshot receives the source's keys in that snapshot. The target must be on those disks too: a store that
//! has yet to apply the split that created the target would mistake the frozen source for a leftover and
//! remove it.

use std::collections::BTreeSet;

use crate::region::{Epoch, Region};

/// Maximum number of absorbed region IDs that a region records. An ID is dropped only after this many later
/// merges, each of which needed all of the region's stores.
const MAX_ABSORBED: usize = 64;

/// The pending merge of a frozen source region.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Merging {
    /// The ID of the region that is to absorb the source.
    #[prost(uint64, tag = "1")]
    pub target: u64,
    /// The target's epoch when the merge began. The merge cannot commit in any other epoch.
    #[prost(message, required, tag = "2")]
    pub epoch: Epoch,
}

/// The reason why a merge is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// The regions are not adjacent, or not in the same keyspace.
    #[error("the regions are not neighbours in one keyspace")]
    Apart,
    /// One of the regions is already frozen for a merge, or the source is its own target.
    #[error("a merge of the region is in progress")]
    Merging,
    /// The regions' replicas are on different stores, or one of them is a learner.
    #[error("the replicas of the two regions are not on the same stores yet")]
    Placement,
    /// The source was not frozen for this target in its current epoch.
    #[error("the target has changed")]
    Changed,
}

/// The outcome of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The observed state does not show an outcome yet.
    Open,
    /// The target has absorbed the source. This is final.
    Merged,
    /// The target can no longer absorb the source, so the source may be thawed.
    Off,
}

/// The next action for the leader of a frozen source region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Check again later.
    Wait,
    /// Ask the target to absorb the source.
    Absorb,
    /// Advance the target's epoch, so that it can never absorb the source.
    Fence,
    /// Unfreeze the source.
    Thaw,
}

impl Region {
    /// Returns this region frozen for a merge. The version is incremented, so requests made for the unfrozen
    /// region are rejected.
    pub fn freeze(&self, merging: Merging) -> Result<Region, MergeError> {
        if self.merging.is_some() || merging.target == self.id {
            return Err(MergeError::Merging);
        }
        if self.replicas.iter().any(|r| r.learner) {
            return Err(MergeError::Placement);
        }
        Ok(Region {
            epoch: self.epoch.next_version(),
            merging: Some(merging),
            ..self.clone()
        })
    }

    /// Returns this region unfrozen, with its version incremented.
    pub fn thaw(&self) -> Region {
        Region {
            epoch: self.epoch.next_version(),
            merging: None,
            ..self.clone()
        }
    }

    /// Returns this region extended by the range of `source`, which must be a neighbour that was frozen for
    /// this region's current epoch.
    pub fn absorb(&self, source: &Region) -> Result<Region, MergeError> {
        if self.merging.is_some() {
            return Err(MergeError::Merging);
        }
        let wanted = Merging {
            target: self.id,
            epoch: self.epoch,
        };
        if source.merging != Some(wanted) {
            return Err(MergeError::Changed);
        }
        let (start, end) = self.joined(source).ok_or(MergeError::Apart)?;
        let mut absorbed = self.absorbed.clone();
        let more = source.absorbed.iter().chain([&source.id]);
        more.for_each(|id| {
            if !absorbed.contains(id) {
                absorbed.push(*id);
            }
        });
        absorbed.drain(..absorbed.len().saturating_sub(MAX_ABSORBED));
        Ok(Region {
            start,
            end,
            epoch: Epoch {
                // The version must exceed both regions', so that any earlier report about these keys is
                // stale.
                version: self.epoch.version.max(source.epoch.version) + 1,
                ..self.epoch
            },
            collected: self.collected.max(source.collected),
            absorbed,
            ..self.clone()
        })
    }

    /// Returns the combined range of both regions if they are adjacent and in the same keyspace.
    pub(crate) fn joined(&self, other: &Region) -> Option<(bytes::Bytes, bytes::Bytes)> {
        let keyspace = self.keyspace();
        if keyspace.is_none() || keyspace != other.keyspace() {
            return None;
        }
        if self.end == other.start {
            Some((self.start.clone(), other.end.clone()))
        } else if other.end == self.start {
            Some((other.start.clone(), self.end.clone()))
        } else {
            None
        }
    }

    /// Checks that `source` can be frozen for a merge into this region, given the current state of both.
    pub fn takes(&self, source: &Region) -> Result<(), MergeError> {
        let stores = |region: &Region| region.replicas.iter().map(|r| r.store).collect::<BTreeSet<_>>();
        let learning = |region: &Region| region.replicas.iter().any(|r| r.learner);
        if self.merging.is_some() || source.merging.is_some() {
            Err(MergeError::Merging)
        } else if self.joined(source).is_none() {
            Err(MergeError::Apart)
        } else if learning(self) || learning(source) || stores(self) != stores(source) {
            Err(MergeError::Placement)
        } else {
            Ok(())
        }
    }
}

/// Determines the outcome of a frozen region's merge from one committed state of another region.
pub fn fate(source: &Region, seen: &Region) -> Fate {
    let Some(merging) = source.merging else {
        return Fate::Open;
    };
    if seen.absorbed.contains(&source.id) {
        return Fate::Merged;
    }
    let beyond = seen.epoch.version > merging.epoch.version || seen.epoch.conf_ver > merging.epoch.conf_ver;
    if seen.id == merging.target && beyond || seen.absorbed.contains(&merging.target) {
        Fate::Off
    } else {
        Fate::Open
    }
}

/// Returns the next action for the leader of the frozen `source`.
///
/// - `target` is the newest observed state of the target, or of the region that has absorbed the target.
/// - `ready_stores` have both the frozen source and the target on disk.
/// - `overdue` means that the source has been frozen for too long.
pub fn next(source: &Region, target: Option<&Region>, frozen: &BTreeSet<u64>, overdue: bool) -> Next {
    let (Some(merging), Some(target)) = (source.merging, target) else {
        return Next::Wait;
    };
    match fate(source, target) {
        // Either this store's replica of the target will absorb the source, or the placement driver will
        // report the source as a leftover.
        Fate::Merged => Next::Wait,
        Fate::Off => Next::Thaw,
        // An outdated state of the target says nothing about the merge.
        Fate::Open if (target.id, target.epoch) != (merging.target, merging.epoch) => Next::Wait,
        Fate::Open if target.replicas.iter().all(|r| frozen.contains(&r.store)) => Next::Absorb,
        Fate::Open if overdue => Next::Fence,
        Fate::Open => Next::Wait,
    }
}

/// Returns whether the replica `local` on `store` is obsolete, because it was removed from its region or the
/// region was replaced.
///
/// `known` is the placement driver's region with the same ID, and `covering` is the region that now contains
/// the replica's start key.
pub fn is_leftover(own: &Region, store: u64, known: Option<&Region>, there: Option<&Region>) -> bool {
    match known {
        // An equal `conf_ver` means that this replica has already applied its own removal.
        Some(known) => known.epoch.conf_ver >= own.epoch.conf_ver && known.replica(store).is_none(),
        // If the driver only has an older region for this range, it has not learned of this one yet.
        None => there.is_some_and(|there| there.epoch.version > own.epoch.version),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::region::Replica;

    fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> Region {
        let key = |user: &str| Bytes::from([b"r\0\0\0".as_slice(), user.as_bytes()].concat());
        let replicas = [1, 2, 3].map(|store| Replica {
            store,
            learner: false,
        });
        Region {
            id,
            start: key(start),
            end: key(end),
            epoch: Epoch { conf_ver: 1, version },
            replicas: replicas.to_vec(),
            ..Region::default()
        }
    }

    fn for_target(target: &Region) -> Merging {
        Merging {
            target: target.id,
            epoch: target.epoch,
        }
    }

    #[test]
    fn a_neighbour_on_either_side_is_absorbed() {
        let low = region(1, "b", "m", 7);
        let high = region(2, "m", "y", 3);
        for (target, source) in [(&low, &high), (&high, &low)] {
            assert_eq!(target.takes(source), Ok(()));
            let frozen = source.freeze(for_target(target)).unwrap();
            assert_eq!(frozen.epoch.version, source.epoch.version + 1);
            let whole = target.absorb(&frozen).unwrap();
            assert_eq!((&whole.start, &whole.end), (&low.start, &high.end));
            assert!(whole.epoch.version > frozen.epoch.version && whole.epoch.version > target.epoch.version);
            assert_eq!(
                (whole.id, whole.absorbed.as_slice()),
                (target.id, &[source.id][..])
            );
            assert_eq!(
                whole.absorb(&frozen),
                Err(MergeError::Changed),
                "a source is absorbed only once"
            );
        }
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let low = region(1, "b", "m", 1);
        let far = region(2, "n", "y", 1);
        assert_eq!(low.takes(&far), Err(MergeError::Apart));
        let frozen = far.freeze(for_target(&low)).unwrap();
        assert_eq!(low.absorb(&frozen), Err(MergeError::Apart));
        let next = region(3, "m", "n", 1);
        assert_eq!(low.takes(&frozen), Err(MergeError::Merging));
        assert_eq!(frozen.freeze(for_target(&low)), Err(MergeError::Merging));
        let mut moved = next.clone();
        moved.replicas[2].store = 4;
        assert_eq!(low.takes(&moved), Err(MergeError::Placement));
        moved.replicas[2].learner = true;
        assert_eq!(moved.freeze(for_target(&low)), Err(MergeError::Placement));
        // Another keyspace begins where this one ends.
        let (start, end) = crate::keys::bounds(crate::keys::Mode::Raw, crate::keys::IAM);
        let mut last = region(4, "y", "z", 1);
        last.end = start.clone();
        let other = Region {
            start,
            end,
            ..region(5, "", "", 1)
        };
        assert_eq!(last.takes(&other), Err(MergeError::Apart));
    }

    #[test]
    fn whoever_sees_the_target_later_knows_how_it_ended() {
        let target = region(1, "b", "m", 5);
        let source = region(2, "m", "y", 5);
        let frozen = source.freeze(for_target(&target)).unwrap();
        let old = region(1, "a", "m", 4);
        assert_eq!([fate(&frozen, &old), fate(&frozen, &target)], [Fate::Open; 2]);
        // After a merge and a later split, both halves record the merge.
        let whole = target.absorb(&frozen).unwrap();
        let (low, high) = whole.split(&source.start, 9).unwrap();
        for seen in [&whole, &low, &high] {
            assert_eq!(fate(&frozen, seen), Fate::Merged);
        }
        // The merge is aborted if the target was split, moved, fenced or absorbed by a third region.
        let (low, high) = target.split(b"r\0\0\0c", 9).unwrap();
        let mut moved = target.clone();
        moved.set_replicas(Vec::new());
        let third = region(3, "a", "b", 1);
        let third = third.absorb(&target.freeze(for_target(&third)).unwrap()).unwrap();
        for seen in [&low, &moved, &target.thaw(), &third] {
            assert_eq!(fate(&frozen, seen), Fate::Off);
        }
        assert_eq!(
            fate(&frozen, &high),
            Fate::Open,
            "the upper half is not the target"
        );
    }

    #[test]
    fn the_source_is_absorbed_when_all_stores_have_it_frozen() {
        let target = region(1, "b", "m", 5);
        let source = region(2, "m", "y", 5);
        let frozen = source.freeze(for_target(&target)).unwrap();
        let on = |stores: &[u64]| stores.iter().copied().collect::<BTreeSet<_>>();
        let all = on(&[1, 2, 3, 4]);
        let some = on(&[1, 2]);
        let old = region(1, "b", "m", 4);
        for (seen, stores, overdue, wanted) in [
            (Some(&target), &all, false, Next::Absorb),
            (Some(&target), &all, true, Next::Absorb),
            (Some(&target), &some, false, Next::Wait),
            (Some(&target), &some, true, Next::Fence),
            (Some(&old), &all, true, Next::Wait),
            (None, &all, true, Next::Wait),
            (Some(&target.thaw()), &all, false, Next::Thaw),
            (Some(&target.absorb(&frozen).unwrap()), &some, true, Next::Wait),
        ] {
            assert_eq!(
                next(&frozen, seen, stores, overdue),
                wanted,
                "{seen:?} {stores:?} {overdue}"
            );
        }
        assert_eq!(
            next(&source, Some(&target), &all, true),
            Next::Wait,
            "the source is not frozen"
        );
    }

    #[test]
    fn leftovers_are_told_from_news() {
        let own = region(7, "b", "m", 5);
        let mut with = own.clone();
        with.epoch.conf_ver = 9;
        let mut without = with.clone();
        without.replicas.remove(0);
        let told = without.clone();
        assert!(
            is_leftover(&told, 1, Some(&without), None),
            "the replica has applied its own removal"
        );
        let older = region(1, "a", "z", 4);
        let newer = region(1, "a", "z", 6);
        for (known, there, leftover) in [
            (Some(&own), None, false),
            (Some(&with), None, false),
            (Some(&without), None, true),
            (None, Some(&older), false),
            (None, Some(&newer), true),
            (None, None, false),
        ] {
            assert_eq!(
                is_leftover(&own, 1, known, there),
                leftover,
                "{known:?} {there:?}"
            );
        }
    }
}
