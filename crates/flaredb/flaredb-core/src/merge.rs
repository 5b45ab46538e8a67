//! The region merge protocol: a target region absorbs a neighbouring source region.
//!
//! ```text
//!   source:  serving --freeze--> frozen --absorbed by the target--> removed
//!               ^-------thaw-------'
//!   target:  absorbs the source only while it is still in the epoch recorded by the freeze
//! ```
//! The commit point is a single entry in the target's Raft log, which absorbs the source. The entry is valid
//! only in one epoch of the target, and each region records the IDs that it has absorbed. Any state of the
//! target after that epoch therefore shows the final outcome ([`merge_status`]), and a source that was not
//! absorbed is thawed.
//!
//! To abort a merge, the source's leader first *fences* the target, that is, advances its epoch. A delayed
//! entry then cannot absorb a source that has been thawed.
//!
//! Before the merge commits, every store with a replica of the target must have both regions on disk
//! ([`next_action`]):
//!
//! - With the frozen source on disk, absorbing only changes boundaries and moves no data. A target replica
//!   that catches up by snapshot receives the source's keys in that snapshot.
//! - The target may be missing from a store that has yet to apply the split that created it. Such a store
//!   would mistake the frozen source for a *leftover*, an obsolete replica, and remove it.

use std::collections::BTreeSet;

use crate::region::{Epoch, Region};

/// Maximum number of absorbed region IDs that a region records. Dropping the oldest ID is safe: every later
/// merge needed all of the region's stores, so they have long since seen the merge of that ID.
const MAX_ABSORBED: usize = 64;

/// The pending merge of a frozen source region.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct PendingMerge {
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
    NotAdjacent,
    /// One of the regions is already frozen for a merge, or the source is its own target.
    #[error("a merge of the region is in progress")]
    Merging,
    /// The regions' replicas are on different stores, or one of them is a learner.
    #[error("the replicas of the two regions are not on the same stores yet")]
    Placement,
    /// The source was not frozen for this target in its current epoch.
    #[error("the target has changed")]
    TargetChanged,
}

/// The outcome of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStatus {
    /// The observed state does not show an outcome yet.
    Undecided,
    /// The target has absorbed the source. This is final.
    Merged,
    /// The target can no longer absorb the source, so the source may be thawed.
    Aborted,
}

/// The next action for the leader of a frozen source region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeAction {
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
    pub fn freeze(&self, merging: PendingMerge) -> Result<Region, MergeError> {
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
        let expected = PendingMerge {
            target: self.id,
            epoch: self.epoch,
        };
        if source.merging != Some(expected) {
            return Err(MergeError::TargetChanged);
        }
        let (start, end) = self.merged_range(source).ok_or(MergeError::NotAdjacent)?;

        // Record the source and what it had absorbed, and drop the oldest IDs above the limit.
        let mut absorbed = self.absorbed.clone();
        for id in source.absorbed.iter().chain([&source.id]) {
            if !absorbed.contains(id) {
                absorbed.push(*id);
            }
        }
        let excess = absorbed.len().saturating_sub(MAX_ABSORBED);
        absorbed.drain(..excess);
        Ok(Region {
            start,
            end,
            epoch: Epoch {
                // The version must exceed both regions', so that any earlier report about these keys is
                // stale.
                version: self.epoch.version.max(source.epoch.version) + 1,
                ..self.epoch
            },
            // Old versions may be gone up to the later of the two garbage collection timestamps.
            collected: self.collected.max(source.collected),
            absorbed,
            ..self.clone()
        })
    }

    /// Returns the combined range of both regions if they are adjacent and in the same keyspace.
    pub(crate) fn merged_range(&self, other: &Region) -> Option<(bytes::Bytes, bytes::Bytes)> {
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
    pub fn check_can_absorb(&self, source: &Region) -> Result<(), MergeError> {
        let stores = |region: &Region| region.replicas.iter().map(|r| r.store).collect::<BTreeSet<_>>();
        let has_learner = |region: &Region| region.replicas.iter().any(|r| r.learner);
        if self.merging.is_some() || source.merging.is_some() {
            Err(MergeError::Merging)
        } else if self.merged_range(source).is_none() {
            Err(MergeError::NotAdjacent)
        } else if has_learner(self) || has_learner(source) || stores(self) != stores(source) {
            Err(MergeError::Placement)
        } else {
            Ok(())
        }
    }
}

/// Determines the outcome of the frozen `source`'s merge from one committed state of another region.
/// `observed` can decide the outcome if it is the target, or has taken over the target's keys.
pub fn merge_status(source: &Region, observed: &Region) -> MergeStatus {
    let Some(merging) = source.merging else {
        return MergeStatus::Undecided;
    };
    if observed.absorbed.contains(&source.id) {
        return MergeStatus::Merged;
    }
    let is_past_merge_epoch =
        observed.epoch.version > merging.epoch.version || observed.epoch.conf_ver > merging.epoch.conf_ver;
    let target_has_changed = observed.id == merging.target && is_past_merge_epoch;
    // The target was itself merged into a third region, without having absorbed the source.
    let target_was_absorbed = observed.absorbed.contains(&merging.target);
    if target_has_changed || target_was_absorbed {
        MergeStatus::Aborted
    } else {
        MergeStatus::Undecided
    }
}

/// Returns the next action for the leader of the frozen `source`.
///
/// - `target` is the newest observed state of the target, or of the region that has absorbed the target.
/// - `ready_stores` have both the frozen source and the target on disk.
/// - `overdue` means that the source has been frozen for too long.
pub fn next_action(
    source: &Region,
    target: Option<&Region>,
    ready_stores: &BTreeSet<u64>,
    overdue: bool,
) -> MergeAction {
    let (Some(merging), Some(target)) = (source.merging, target) else {
        return MergeAction::Wait;
    };
    match merge_status(source, target) {
        // Nothing is left to do. The source is removed when this store's replica of the target applies the
        // merge, or when the placement driver reports the source as a leftover.
        MergeStatus::Merged => MergeAction::Wait,
        MergeStatus::Aborted => MergeAction::Thaw,
        MergeStatus::Undecided => {
            // An outdated state of the target says nothing about the merge.
            let is_current_state = target.id == merging.target && target.epoch == merging.epoch;
            if !is_current_state {
                return MergeAction::Wait;
            }
            let all_stores_are_ready = target.replicas.iter().all(|r| ready_stores.contains(&r.store));
            if all_stores_are_ready {
                MergeAction::Absorb
            } else if overdue {
                MergeAction::Fence
            } else {
                MergeAction::Wait
            }
        }
    }
}

/// Returns whether the replica `local` on `store` is obsolete, because it was removed from its region or the
/// region was replaced.
///
/// `known` is the placement driver's region with the same ID, and `covering` is the region that now contains
/// the replica's start key.
pub fn is_leftover(local: &Region, store: u64, known: Option<&Region>, covering: Option<&Region>) -> bool {
    match known {
        // The replica was removed if the driver's membership lacks the store and is at least as new as the
        // replica's own. With an equal `conf_ver`, the replica has already applied its own removal.
        Some(known) => known.epoch.conf_ver >= local.epoch.conf_ver && known.replica(store).is_none(),
        // The region was replaced if a newer region has its range. If the driver has only an older region
        // there, it has not learned of this one yet.
        None => covering.is_some_and(|covering| covering.epoch.version > local.epoch.version),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::region::Replica;

    /// Returns a region of raw keys in keyspace 0, with voters on stores 1 to 3.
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

    fn for_target(target: &Region) -> PendingMerge {
        PendingMerge {
            target: target.id,
            epoch: target.epoch,
        }
    }

    #[test]
    fn a_neighbour_on_either_side_is_absorbed() {
        let low = region(1, "b", "m", 7);
        let high = region(2, "m", "y", 3);
        for (target, source) in [(&low, &high), (&high, &low)] {
            assert_eq!(target.check_can_absorb(source), Ok(()));
            let frozen = source.freeze(for_target(target)).unwrap();
            assert_eq!(frozen.epoch.version, source.epoch.version + 1);
            let whole = target.absorb(&frozen).unwrap();
            assert_eq!(&whole.start, &low.start);
            assert_eq!(&whole.end, &high.end);
            assert!(whole.epoch.version > frozen.epoch.version);
            assert!(whole.epoch.version > target.epoch.version);
            assert_eq!(whole.id, target.id);
            assert_eq!(whole.absorbed.as_slice(), &[source.id][..]);
            assert_eq!(
                whole.absorb(&frozen),
                Err(MergeError::TargetChanged),
                "a source is absorbed only once"
            );
        }
    }

    #[test]
    fn incompatible_regions_do_not_merge() {
        // The regions have a gap between them.
        let low = region(1, "b", "m", 1);
        let far = region(2, "n", "y", 1);
        assert_eq!(low.check_can_absorb(&far), Err(MergeError::NotAdjacent));
        let frozen = far.freeze(for_target(&low)).unwrap();
        assert_eq!(low.absorb(&frozen), Err(MergeError::NotAdjacent));

        // One of the regions is already frozen.
        assert_eq!(low.check_can_absorb(&frozen), Err(MergeError::Merging));
        assert_eq!(frozen.freeze(for_target(&low)), Err(MergeError::Merging));

        // A neighbour has a replica on another store, or has a learner.
        let mut moved = region(3, "m", "n", 1);
        moved.replicas[2].store = 4;
        assert_eq!(low.check_can_absorb(&moved), Err(MergeError::Placement));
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
        assert_eq!(last.check_can_absorb(&other), Err(MergeError::NotAdjacent));
    }

    #[test]
    fn later_state_of_the_target_determines_the_outcome() {
        let target = region(1, "b", "m", 5);
        let source = region(2, "m", "y", 5);
        let frozen = source.freeze(for_target(&target)).unwrap();
        // The target's state in the merge's epoch, or before it, shows no outcome.
        let old = region(1, "a", "m", 4);
        assert_eq!(
            [merge_status(&frozen, &old), merge_status(&frozen, &target)],
            [MergeStatus::Undecided; 2]
        );

        // After a merge and a later split, both halves record the merge.
        let whole = target.absorb(&frozen).unwrap();
        let (low, high) = whole.split(&source.start, 9).unwrap();
        for observed in [&whole, &low, &high] {
            assert_eq!(merge_status(&frozen, observed), MergeStatus::Merged);
        }

        // The merge is aborted if the target was split, moved, fenced or absorbed by a third region.
        let (low, high) = target.split(b"r\0\0\0c", 9).unwrap();
        let mut moved = target.clone();
        moved.set_replicas(Vec::new());
        let third = region(3, "a", "b", 1);
        let frozen_target = target.freeze(for_target(&third)).unwrap();
        let third = third.absorb(&frozen_target).unwrap();
        // On a region that is not frozen, `thaw` only advances the epoch.
        let fenced = target.thaw();
        for observed in [&low, &moved, &fenced, &third] {
            assert_eq!(merge_status(&frozen, observed), MergeStatus::Aborted);
        }
        assert_eq!(
            merge_status(&frozen, &high),
            MergeStatus::Undecided,
            "the upper half is not the target"
        );
    }

    #[test]
    fn the_source_is_absorbed_when_all_stores_have_it_frozen() {
        let target = region(1, "b", "m", 5);
        let source = region(2, "m", "y", 5);
        let frozen = source.freeze(for_target(&target)).unwrap();
        let store_set = |stores: &[u64]| stores.iter().copied().collect::<BTreeSet<_>>();
        let all_ready = store_set(&[1, 2, 3, 4]);
        let two_ready = store_set(&[1, 2]);
        let old = region(1, "b", "m", 4);
        // On a region that is not frozen, `thaw` only advances the epoch.
        let fenced = target.thaw();
        let merged = target.absorb(&frozen).unwrap();
        for (observed, stores, overdue, expected) in [
            (Some(&target), &all_ready, false, MergeAction::Absorb),
            (Some(&target), &all_ready, true, MergeAction::Absorb),
            // Store 3 is not ready.
            (Some(&target), &two_ready, false, MergeAction::Wait),
            (Some(&target), &two_ready, true, MergeAction::Fence),
            // The target's current state is unknown.
            (Some(&old), &all_ready, true, MergeAction::Wait),
            (None, &all_ready, true, MergeAction::Wait),
            // The target's epoch has advanced: first without the merge, then through it.
            (Some(&fenced), &all_ready, false, MergeAction::Thaw),
            (Some(&merged), &two_ready, true, MergeAction::Wait),
        ] {
            assert_eq!(
                next_action(&frozen, observed, stores, overdue),
                expected,
                "{observed:?} {stores:?} {overdue}"
            );
        }
        assert_eq!(
            next_action(&source, Some(&target), &all_ready, true),
            MergeAction::Wait,
            "the source is not frozen"
        );
    }

    #[test]
    fn leftover_replicas_are_distinguished_from_new_ones() {
        let store = 1;
        let local = region(7, "b", "m", 5);
        // Two later memberships of the same region: one with the store, and one without it.
        let mut with_store = local.clone();
        with_store.epoch.conf_ver = 9;
        let mut without_store = with_store.clone();
        without_store.replicas.retain(|replica| replica.store != store);
        let after_removal = without_store.clone();
        assert!(
            is_leftover(&after_removal, store, Some(&without_store), None),
            "the replica has applied its own removal"
        );

        // Another region that covers the replica's range, with a lower and with a higher version.
        let older = region(1, "a", "z", 4);
        let newer = region(1, "a", "z", 6);
        for (known, covering, leftover) in [
            (Some(&local), None, false),
            (Some(&with_store), None, false),
            (Some(&without_store), None, true),
            (None, Some(&older), false),
            (None, Some(&newer), true),
            (None, None, false),
        ] {
            assert_eq!(
                is_leftover(&local, store, known, covering),
                leftover,
                "{known:?} {covering:?}"
            );
        }
    }
}
