//! Regions: consecutive parts of the key space, each with its replicas and the epoch that guards every request.

use bytes::Bytes;

use crate::keys::{self, KeyspaceId, Mode};
use crate::merge::Merging;

/// Which state of a region a request was made for.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Epoch {
    /// Grows with every change of the replicas.
    #[prost(uint64, tag = "1")]
    pub conf_ver: u64,
    /// Grows with every change of the borders.
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

impl Epoch {
    /// After a change of the borders.
    pub(crate) fn next_version(self) -> Epoch {
        Epoch {
            version: self.version + 1,
            ..self
        }
    }
}

/// One replica. A store holds at most one of a region, and Raft knows it by the store's number.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Replica {
    /// Where it lies.
    #[prost(uint64, tag = "1")]
    pub store: u64,
    /// It receives the log, and neither votes nor counts.
    #[prost(bool, tag = "2")]
    pub learner: bool,
}

/// A part of the key space. Also its stored form: fields are only added, with new numbers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Region {
    /// Its number, never used again; also its Raft group's.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// First key.
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    /// First key behind it; empty: there is no end.
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
    /// Its epoch.
    #[prost(message, required, tag = "4")]
    pub epoch: Epoch,
    /// Its replicas, by store.
    #[prost(message, repeated, tag = "5")]
    pub replicas: Vec<Replica>,
    /// Versions that no reader at or after this timestamp sees may be gone. Who reads earlier, or began a transaction at it
    /// or earlier, is refused. Not a part of the epoch: borders and replicas stay.
    #[prost(uint64, tag = "6")]
    pub collected: u64,
    /// It takes no requests: it waits to become a part of another one.
    #[prost(message, optional, tag = "7")]
    pub merging: Option<Merging>,
    /// Regions that became a part of it or of one that it was split off from, the newest last ([`crate::merge`]).
    #[prost(uint64, repeated, tag = "8")]
    pub absorbed: Vec<u64>,
}

/// A split that cannot be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// The border lies outside or on the region's own border.
    #[error("the key is not in the region")]
    Outside,
    /// The number is taken.
    #[error("the new region needs its own ID")]
    SameId,
    /// It is about to become a part of another one.
    #[error("the region is being merged")]
    Merging,
}

impl Region {
    /// Whether the key lies in it.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_ref() && (self.end.is_empty() || key < self.end.as_ref())
    }

    /// Whether all keys from `start` to before `end` (empty: no end) lie in it.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        let to_end = self.end.is_empty() || (!end.is_empty() && end <= self.end.as_ref());
        start >= self.start.as_ref() && to_end
    }

    /// Whether it has a key in common with the range.
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        (self.end.is_empty() || start < self.end.as_ref()) && (end.is_empty() || self.start.as_ref() < end)
    }

    /// The part of a range that lies in it; empty when the first is not before the second (and that is not empty).
    pub fn clip(&self, start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        let from = Bytes::copy_from_slice(start.max(self.start.as_ref()));
        let to = match (end.is_empty(), self.end.is_empty()) {
            (true, _) => self.end.clone(),
            (false, true) => Bytes::copy_from_slice(end),
            (false, false) => Bytes::copy_from_slice(end.min(self.end.as_ref())),
        };
        (from, to)
    }

    /// The keyspace and half that it lies in; `None`: it lies between keyspaces.
    pub fn keyspace(&self) -> Option<(Mode, KeyspaceId)> {
        let found = keys::keyspace_of(&self.start).ok()?;
        let (_, end) = keys::bounds(found.0, found.1);
        self.covers_up_to(&end).then_some(found)
    }

    fn covers_up_to(&self, end: &[u8]) -> bool {
        !self.end.is_empty() && self.end.as_ref() <= end
    }

    /// The replica on a store.
    pub fn replica(&self, store: u64) -> Option<&Replica> {
        self.replicas.iter().find(|r| r.store == store)
    }

    /// Cuts it in two at `at`. The lower half keeps the number; both have the next version.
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

    /// Takes over the replicas that Raft has now.
    pub fn set_replicas(&mut self, mut replicas: Vec<Replica>) {
        replicas.sort_by_key(|r| r.store);
        if replicas != self.replicas {
            self.replicas = replicas;
            self.epoch.conf_ver += 1;
        }
    }
}

/// The first regions of a new cluster: borders at both ends of both halves of every keyspace, and what lies between.
/// Numbers are taken from `first_id` up.
pub fn layout(keyspaces: &[KeyspaceId], stores: &[u64], first_id: u64) -> Vec<Region> {
    let mut borders: Vec<Bytes> = Vec::new();
    for id in keyspaces {
        for mode in [Mode::Raw, Mode::Txn] {
            let (start, end) = keys::bounds(mode, *id);
            borders.extend([start, end]);
        }
    }
    borders.sort();
    borders.dedup();
    let starts = std::iter::once(Bytes::new()).chain(borders.iter().cloned());
    let ends = borders.iter().cloned().chain(std::iter::once(Bytes::new()));
    let mut stores = stores.to_vec();
    stores.sort_unstable();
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
            replicas: stores
                .iter()
                .map(|store| Replica {
                    store: *store,
                    learner: false,
                })
                .collect(),
            ..Region::default()
        })
        .collect()
}

/// Where regions (in order of their starts) do not cover the key space exactly once: the first key that is missing or
/// doubled.
pub fn first_flaw<'a>(regions: impl IntoIterator<Item = &'a Region>) -> Option<Bytes> {
    let mut at = Some(Bytes::new());
    for region in regions {
        match at {
            Some(expected) if expected == region.start => {}
            Some(expected) => return Some(expected.min(region.start.clone())),
            None => return Some(region.start.clone()),
        }
        at = (!region.end.is_empty()).then(|| region.end.clone());
    }
    at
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
    fn the_first_layout_covers_everything_once_and_cuts_at_keyspaces() {
        let ids = keys::BUILT_IN.map(|(_, id)| id);
        let regions = layout(&ids, &[3, 1, 2], 10);
        assert_eq!(first_flaw(&regions), None);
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
                let own = regions.iter().find(|r| r.start == start && r.end == end);
                assert_eq!(own.unwrap().keyspace(), Some((mode, id)));
            }
        }
    }

    #[test]
    fn what_lies_between_keyspaces_belongs_to_none() {
        for region in layout(&[keys::IAM], &[1], 1) {
            let start = &region.start[..];
            let end = &region.end[..];
            let own = start == b"r\0\0\x01" || start == b"x\0\0\x01";
            assert_eq!(region.keyspace().is_some(), own, "{start:?} {end:?}");
        }
    }

    #[test]
    fn flaws_are_found() {
        let whole = region("", "");
        let low = region("", "m");
        let high = region("m", "");
        assert_eq!(first_flaw([&whole]), None);
        assert_eq!(first_flaw([&low, &high]), None);
        assert_eq!(first_flaw([&low]), Some("m".into()));
        assert_eq!(first_flaw([&high]), Some("".into()));
        assert_eq!(first_flaw([&low, &region("n", "")]), Some("m".into()));
        assert_eq!(first_flaw([&low, &region("k", "")]), Some("k".into()));
        assert_eq!(first_flaw([&whole, &high]), Some("m".into()));
    }

    #[test]
    fn a_split_makes_two_halves_of_the_next_version() {
        let whole = region("b", "y");
        let (low, high) = whole.split(b"m", 2).unwrap();
        assert_eq!((low.id, &low.start[..], &low.end[..]), (1, &b"b"[..], &b"m"[..]));
        assert_eq!(
            (high.id, &high.start[..], &high.end[..]),
            (2, &b"m"[..], &b"y"[..])
        );
        assert_eq!((low.epoch.version, high.epoch.version), (2, 2));
        for at in ["b", "a", "y", "z"] {
            assert_eq!(whole.split(at.as_bytes(), 2), Err(SplitError::Outside), "{at}");
        }
        assert_eq!(whole.split(b"m", 1), Err(SplitError::SameId));
    }

    #[test]
    fn ranges_are_clipped_and_covered() {
        let part = region("b", "y");
        assert_eq!(part.clip(b"", b""), ("b".into(), "y".into()));
        assert_eq!(part.clip(b"c", b"d"), ("c".into(), "d".into()));
        assert_eq!(part.clip(b"c", b"z"), ("c".into(), "y".into()));
        assert!(part.covers(b"b", b"y") && !part.covers(b"b", b"") && !part.covers(b"a", b"c"));
        assert!(part.overlaps(b"a", b"c") && !part.overlaps(b"y", b"") && !part.overlaps(b"", b"b"));
        assert!(region("", "").covers(b"", b""));
    }
}
