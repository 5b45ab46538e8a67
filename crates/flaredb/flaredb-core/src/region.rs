//! Regions: contiguous key ranges, each with its replicas and an epoch against which requests are checked.

use bytes::Bytes;

use crate::keys::{self, KeyspaceId, Mode};
use crate::merge::PendingMerge;

/// Identifies a state of a region, so that requests based on stale routing information can be rejected.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Epoch {
    /// Incremented on every change of the replicas.
    #[prost(uint64, tag = "1")]
    pub conf_ver: u64,
    /// Incremented on every change of the boundaries, and when the region is frozen or thawed.
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

impl Epoch {
    /// Returns the epoch with `version` incremented.
    pub(crate) fn next_version(self) -> Epoch {
        Epoch {
            version: self.version + 1,
            ..self
        }
    }
}

/// A replica of a region. A store holds at most one per region, so the store ID also serves as the Raft node
/// ID.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Replica {
    /// The ID of the store that holds the replica.
    #[prost(uint64, tag = "1")]
    pub store: u64,
    /// A learner receives the log but neither votes nor counts towards a quorum.
    #[prost(bool, tag = "2")]
    pub learner: bool,
}

/// A key range and its replicas. This is also the persisted format, so fields may only be added, with new
/// tags.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Region {
    /// The ID of the region and of its Raft group. IDs are never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Inclusive start key.
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    /// Exclusive end key. Empty means unbounded.
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
    #[prost(message, required, tag = "4")]
    pub epoch: Epoch,
    /// The replicas, sorted by store ID.
    #[prost(message, repeated, tag = "5")]
    pub replicas: Vec<Replica>,
    /// The garbage collection timestamp: versions that are invisible to readers at or after it may have been
    /// removed. Reads before it, and transactions that started at or before it, are rejected. Advancing it
    /// does not change the epoch.
    #[prost(uint64, tag = "6")]
    pub collected: u64,
    /// Set while the region is frozen as the source of a merge. A frozen region serves no requests, until it
    /// is absorbed by its target or the merge is aborted and the region thawed.
    #[prost(message, optional, tag = "7")]
    pub merging: Option<PendingMerge>,
    /// IDs of the regions merged into this one or into a region that it was split from, newest last
    /// ([`crate::merge`]).
    #[prost(uint64, repeated, tag = "8")]
    pub absorbed: Vec<u64>,
    /// The leader that may decide transactions. A new term or version of the region clears it.
    #[prost(message, optional, tag = "9")]
    pub decider: Option<Decider>,
}

/// The appointment under which a leader evaluates transaction commands and replicates only their changes.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Decider {
    #[prost(uint64, tag = "1")]
    pub store: u64,
    /// The Raft term in which `store` leads.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The index of the log entry that made the appointment. It identifies the appointment.
    #[prost(uint64, tag = "3")]
    pub appointed_at: u64,
    /// The index of the last entry that changed, without the leader's latches, what decisions are based on. A
    /// decision takes effect only if the leader saw the same value.
    #[prost(uint64, tag = "4")]
    pub basis: u64,
    /// Whether the leader learns of every read, and may therefore choose commit timestamps.
    #[prost(bool, tag = "5")]
    pub sees_all_reads: bool,
}

/// The reason why a split is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// The split key is outside the region or equals its start key.
    #[error("the key is not in the region")]
    Outside,
    /// The new region's ID is 0 or that of the region being split.
    #[error("the new region needs its own ID")]
    SameId,
    /// The region is frozen for a merge.
    #[error("the region is being merged")]
    Merging,
}

impl Region {
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_ref() && (self.end.is_empty() || key < self.end.as_ref())
    }

    /// Returns whether the region contains the whole range `start..end`. An empty `end` means unbounded.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        let covers_end = self.end.is_empty() || (!end.is_empty() && end <= self.end.as_ref());
        start >= self.start.as_ref() && covers_end
    }

    /// Returns whether the region overlaps the range `start..end`. An empty `end` means unbounded.
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        (self.end.is_empty() || start < self.end.as_ref()) && (end.is_empty() || self.start.as_ref() < end)
    }

    /// Returns the start and end of the region's intersection with `start..end`. An empty end means
    /// unbounded. If the two do not overlap, the returned end is at or before the returned start.
    pub fn clip(&self, start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        let from = Bytes::copy_from_slice(start.max(self.start.as_ref()));
        let to = if end.is_empty() {
            self.end.clone()
        } else if self.end.is_empty() {
            Bytes::copy_from_slice(end)
        } else {
            Bytes::copy_from_slice(end.min(self.end.as_ref()))
        };
        (from, to)
    }

    /// Returns the mode and keyspace of the region, or `None` if it is not within a single keyspace.
    pub fn keyspace(&self) -> Option<(Mode, KeyspaceId)> {
        let (mode, id) = keys::keyspace_of(&self.start).ok()?;
        let (_, end) = keys::bounds(mode, id);
        self.ends_at_or_before(&end).then_some((mode, id))
    }

    fn ends_at_or_before(&self, end: &[u8]) -> bool {
        !self.end.is_empty() && self.end.as_ref() <= end
    }

    /// Returns the replica on `store`, if there is one.
    pub fn replica(&self, store: u64) -> Option<&Replica> {
        self.replicas.iter().find(|r| r.store == store)
    }

    /// Splits the region at the key `at`. The lower half keeps the ID, the upper half gets `id`, and both get
    /// the next version.
    pub fn split(&self, at: &[u8], id: u64) -> Result<(Region, Region), SplitError> {
        if !self.contains(at) || at == self.start.as_ref() {
            return Err(SplitError::Outside);
        }
        if id == self.id || id == 0 {
            return Err(SplitError::SameId);
        }
        if self.merging.is_some() {
            return Err(SplitError::Merging);
        }
        let epoch = self.epoch.next_version();
        let at = Bytes::copy_from_slice(at);
        let lower = Region {
            end: at.clone(),
            epoch,
            ..self.clone()
        };
        let upper = Region {
            id,
            start: at,
            epoch,
            ..self.clone()
        };
        Ok((lower, upper))
    }

    /// Replaces the replicas with Raft's current membership, and increments `conf_ver` if they changed.
    pub fn set_replicas(&mut self, mut replicas: Vec<Replica>) {
        replicas.sort_by_key(|r| r.store);
        if replicas != self.replicas {
            self.replicas = replicas;
            self.epoch.conf_ver += 1;
        }
    }
}

/// Returns the initial regions of a new cluster: one for the raw and one for the transactional range of each
/// keyspace, and one for each gap. IDs count up from `first_id`.
pub fn initial_layout(keyspaces: &[KeyspaceId], stores: &[u64], first_id: u64) -> Vec<Region> {
    let mut boundaries: Vec<Bytes> = Vec::new();
    for id in keyspaces {
        for mode in [Mode::Raw, Mode::Txn] {
            let (start, end) = keys::bounds(mode, *id);
            boundaries.extend([start, end]);
        }
    }
    boundaries.sort();
    boundaries.dedup();
    // The first region starts at the empty key, and the last one is unbounded.
    let starts = std::iter::once(Bytes::new()).chain(boundaries.iter().cloned());
    let ends = boundaries.iter().cloned().chain(std::iter::once(Bytes::new()));
    let mut stores = stores.to_vec();
    stores.sort_unstable();
    let voter = |store| Replica {
        store,
        learner: false,
    };
    let replicas: Vec<Replica> = stores.into_iter().map(voter).collect();
    starts
        .zip(ends)
        .zip(first_id..)
        .map(|((start, end), id)| Region {
            id,
            start,
            end,
            epoch: Epoch {
                conf_ver: 1,
                version: 1,
            },
            replicas: replicas.clone(),
            ..Region::default()
        })
        .collect()
}

/// Returns the first key at which `regions`, sorted by start key, leave a gap or overlap. `None` means that
/// they cover the key space exactly.
pub fn first_gap_or_overlap<'a>(regions: impl IntoIterator<Item = &'a Region>) -> Option<Bytes> {
    // Where the next region must start. `None` after an unbounded region, which no other may follow.
    let mut expected_start = Some(Bytes::new());
    for region in regions {
        let Some(expected) = expected_start else {
            return Some(region.start.clone());
        };
        if expected != region.start {
            // A gap begins at the expected start, and an overlap at the region's start.
            return Some(expected.min(region.start.clone()));
        }
        let is_unbounded = region.end.is_empty();
        expected_start = if is_unbounded {
            None
        } else {
            Some(region.end.clone())
        };
    }
    // If a region is still expected, the key space has a gap at its end.
    expected_start
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(start: &'static str, end: &'static str) -> Region {
        Region {
            id: 1,
            start: start.into(),
            end: end.into(),
            epoch: Epoch {
                conf_ver: 1,
                version: 1,
            },
            ..Region::default()
        }
    }

    #[test]
    fn initial_layout_covers_the_key_space_and_splits_at_keyspaces() {
        let ids = keys::BUILT_IN.map(|(_, id)| id);
        let regions = initial_layout(&ids, &[3, 1, 2], 10);
        assert_eq!(first_gap_or_overlap(&regions), None);
        // Three keyspaces in two modes, and the gaps before, between and after the two modes.
        assert_eq!(regions.len(), 9);
        for region in &regions {
            assert_eq!(
                region.replicas.iter().map(|r| r.store).collect::<Vec<_>>(),
                [1, 2, 3]
            );
        }
        for id in ids {
            for mode in [Mode::Raw, Mode::Txn] {
                let (start, end) = keys::bounds(mode, id);
                let keyspace_region = regions.iter().find(|r| r.start == start && r.end == end);
                assert_eq!(keyspace_region.unwrap().keyspace(), Some((mode, id)));
            }
        }
    }

    #[test]
    fn gaps_between_keyspaces_have_no_keyspace() {
        for region in initial_layout(&[keys::IAM], &[1], 1) {
            let start = &region.start[..];
            let end = &region.end[..];
            let is_in_keyspace = start == b"r\0\0\x01" || start == b"x\0\0\x01";
            assert_eq!(region.keyspace().is_some(), is_in_keyspace, "{start:?} {end:?}");
        }
    }

    #[test]
    fn gaps_and_overlaps_are_detected() {
        let whole = region("", "");
        let low = region("", "m");
        let high = region("m", "");
        assert_eq!(first_gap_or_overlap([&whole]), None);
        assert_eq!(first_gap_or_overlap([&low, &high]), None);
        assert_eq!(first_gap_or_overlap([&low]), Some("m".into()));
        assert_eq!(first_gap_or_overlap([&high]), Some("".into()));
        assert_eq!(first_gap_or_overlap([&low, &region("n", "")]), Some("m".into()));
        assert_eq!(first_gap_or_overlap([&low, &region("k", "")]), Some("k".into()));
        assert_eq!(first_gap_or_overlap([&whole, &high]), Some("m".into()));
    }

    #[test]
    fn a_split_makes_two_halves_of_the_next_version() {
        let whole = region("b", "y");
        let (low, high) = whole.split(b"m", 2).unwrap();
        assert_eq!(low.id, 1);
        assert_eq!(&low.start[..], &b"b"[..]);
        assert_eq!(&low.end[..], &b"m"[..]);
        assert_eq!(high.id, 2);
        assert_eq!(&high.start[..], &b"m"[..]);
        assert_eq!(&high.end[..], &b"y"[..]);
        assert_eq!(low.epoch.version, 2);
        assert_eq!(high.epoch.version, 2);
        for split_key in ["b", "a", "y", "z"] {
            assert_eq!(
                whole.split(split_key.as_bytes(), 2),
                Err(SplitError::Outside),
                "{split_key}"
            );
        }
        assert_eq!(whole.split(b"m", 1), Err(SplitError::SameId));
    }

    #[test]
    fn ranges_are_clipped_and_covered() {
        let part = region("b", "y");
        assert_eq!(part.clip(b"", b""), ("b".into(), "y".into()));
        assert_eq!(part.clip(b"c", b"d"), ("c".into(), "d".into()));
        assert_eq!(part.clip(b"c", b"z"), ("c".into(), "y".into()));
        assert!(part.covers(b"b", b"y"));
        assert!(!part.covers(b"b", b""));
        assert!(!part.covers(b"a", b"c"));
        assert!(part.overlaps(b"a", b"c"));
        assert!(!part.overlaps(b"y", b""));
        assert!(!part.overlaps(b"", b"b"));
        assert!(region("", "").covers(b"", b""));
    }
}
