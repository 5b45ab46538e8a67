//! Two neighbouring regions become one: the source a part of the target.
//!
//! ```text
//!   source:  open --Freeze--> frozen --the target absorbs it--> gone
//!              ^------Thaw------'
//!   target:  absorbs a source that was frozen for it, in the epoch that it had then; or never
//! ```
//! One entry decides, in the target's log: it absorbs the source. It counts in one epoch of the target only, and a region remembers
//! whom it has absorbed. So whoever sees the target beyond that epoch knows for ever how it ended ([`fate`]), and a frozen region
//! that was not absorbed goes on. Whoever wants to give up has the target's epoch end first.
//!
//! Before the target absorbs it, the source is frozen on the disk of every store that has a replica of the target ([`next`]): there
//! it is a change of borders, and nothing is moved. A replica of the target that learns of it by a snapshot gets the keys with it.
//! The target is on those disks too: a store that had yet to split it off would take the frozen source for a leftover, and remove it.

use std::collections::BTreeSet;

use crate::region::{Epoch, Region};

/// Absorbed regions that a region remembers. One is forgotten after so many more merges, each of which needed all stores.
const MAX_ABSORBED: usize = 64;

/// What a frozen region waits for.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Merging {
    /// The region that is to absorb it.
    #[prost(uint64, tag = "1")]
    pub target: u64,
    /// The target's epoch; in any other one it does not.
    #[prost(message, required, tag = "2")]
    pub epoch: Epoch,
}

/// A merge that cannot be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// There are keys between them, or another keyspace begins.
    #[error("the regions are not neighbours in one keyspace")]
    Apart,
    /// One of them waits for a merge already.
    #[error("a merge of the region is in progress")]
    Merging,
    /// Replicas lie on different stores, or are only learning.
    #[error("the replicas of the two regions are not on the same stores yet")]
    Placement,
    /// It is not the region, or not the epoch, that the source was frozen for.
    #[error("the target has changed")]
    Changed,
}

/// How a merge ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Not decided, as far as was seen.
    Open,
    /// The source is a part of the target, for ever.
    Merged,
    /// It never will be: it may go on.
    Off,
}

/// What the leader of a frozen region does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Looks again later.
    Wait,
    /// Has the target absorb the source.
    Absorb,
    /// Has the target's epoch end, so that it never does.
    Fence,
    /// Lets the source go on.
    Thaw,
}

impl Region {
    /// The region, frozen until it is a part of another one or goes on. Requests for the version before are refused.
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

    /// The frozen region, going on.
    pub fn thaw(&self) -> Region {
        Region {
            epoch: self.epoch.next_version(),
            merging: None,
            ..self.clone()
        }
    }

    /// The region with the keys of a neighbour that was frozen for it.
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
                // Newer than whatever was ever told of these keys.
                version: self.epoch.version.max(source.epoch.version) + 1,
                ..self.epoch
            },
            collected: self.collected.max(source.collected),
            absorbed,
            ..self.clone()
        })
    }

    /// The borders of both together, if they are neighbours in one keyspace.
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

    /// Whether `source` can be frozen to become a part of this region, as both are now.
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

/// How the merge of a frozen region ended, as one committed state of another region tells.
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

/// What the leader of the frozen `source` does now. `target` is the newest that it has seen of the target, or of the region that has
/// absorbed that; `frozen` the stores that have the frozen source and the target on their disks.
/// `overdue`: it has been frozen for too long.
pub fn next(source: &Region, target: Option<&Region>, frozen: &BTreeSet<u64>, overdue: bool) -> Next {
    let (Some(merging), Some(target)) = (source.merging, target) else {
        return Next::Wait;
    };
    match fate(source, target) {
        // This store's replica of the target will take it in, or the placement driver says that it is a leftover.
        Fate::Merged => Next::Wait,
        Fate::Off => Next::Thaw,
        // An old state of the target says nothing.
        Fate::Open if (target.id, target.epoch) != (merging.target, merging.epoch) => Next::Wait,
        Fate::Open if target.replicas.iter().all(|r| frozen.contains(&r.store)) => Next::Absorb,
        Fate::Open if overdue => Next::Fence,
        Fate::Open => Next::Wait,
    }
}

/// Whether a replica is left over from a region that lives on without it: `known` is what the placement driver has under the
/// region's number, `there` the region that holds its first key now.
pub fn is_leftover(own: &Region, store: u64, known: Option<&Region>, there: Option<&Region>) -> bool {
    match known {
        // The same conf_ver: this replica has applied its own removal.
        Some(known) => known.epoch.conf_ver >= own.epoch.conf_ver && known.replica(store).is_none(),
        // Where the driver has an older region, it has not heard of this one yet.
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
            assert_eq!(whole.absorb(&frozen), Err(MergeError::Changed), "once only");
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
        // Merged, and split again: both halves know.
        let whole = target.absorb(&frozen).unwrap();
        let (low, high) = whole.split(&source.start, 9).unwrap();
        for seen in [&whole, &low, &high] {
            assert_eq!(fate(&frozen, seen), Fate::Merged);
        }
        // The target went on without it: split, moved, fenced, or absorbed by a third one.
        let (low, high) = target.split(b"r\0\0\0c", 9).unwrap();
        let mut moved = target.clone();
        moved.set_replicas(Vec::new());
        let third = region(3, "a", "b", 1);
        let third = third.absorb(&target.freeze(for_target(&third)).unwrap()).unwrap();
        for seen in [&low, &moved, &target.thaw(), &third] {
            assert_eq!(fate(&frozen, seen), Fate::Off);
        }
        assert_eq!(fate(&frozen, &high), Fate::Open, "it was never the target");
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
            "it is not frozen"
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
            "it has applied its own removal"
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
