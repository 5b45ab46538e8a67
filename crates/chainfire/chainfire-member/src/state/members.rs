//! The replicated member table: what each member published about itself, and every ID ever used. It is the keyspace
//! `members`, with one record per ID and the cluster's feature level.
//!
//! ```text
//!   (no record) --added--> known --publishes its attributes--> published --removed--> removed (final)
//! ```
//!
//! A member is added by a change of Raft's configuration. An initial member is added by [`RaiseLevel`].

use std::collections::BTreeMap;

use bytes::Bytes;
use chainfire_core::OpError;
use prost::Message;
use raft_host::{Membership, NodeId};

use crate::state::error::StorageError;

/// The feature level that this release supports. A release that adds a kind of log entry increments it, and
/// such entries are proposed only once the cluster's level is that high.
///
/// - 1: the log may contain [`MembersEntry`] and lease checkpoints.
/// - 2: leases record the log index of their grant, to distinguish leases with the same id.
pub(crate) const FEATURE_LEVEL: u32 = 2;
/// The feature level that allows member entries and lease checkpoints.
pub(crate) const MEMBER_ENTRIES_LEVEL: u32 = 1;
/// The feature level from which stored leases include the log index of their grant.
pub(crate) const LEASE_GRANT_INDEX_LEVEL: u32 = 2;
/// The feature level that a new cluster takes without waiting for initial members that have not started. Such
/// a member may still start with the previous release, so that release must support this level.
pub(crate) const INITIAL_LEVEL: u32 = 2;
/// Key of the cluster's feature level. It cannot collide with a member id, which has eight bytes.
const LEVEL_KEY: &[u8] = b"level";

/// The attributes that a member publishes about itself.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MemberRecord {
    /// Empty until the member has started.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub client_urls: Vec<String>,
    /// A random id that is stored with the member's Raft log, and so identifies its disk. It is 0 until the
    /// member has started.
    #[prost(fixed64, tag = "3")]
    pub disk: u64,
    /// The feature level that the member supports; see [`FEATURE_LEVEL`].
    #[prost(uint32, tag = "4")]
    pub(crate) level: u32,
    /// The member has been removed. Its id is never reused.
    #[prost(bool, tag = "5")]
    pub removed: bool,
}

/// A log entry that updates the member table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MembersEntry {
    #[prost(oneof = "MembersBody", tags = "1, 2")]
    pub body: Option<MembersBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum MembersBody {
    #[prost(message, tag = "1")]
    Publish(Publish),
    #[prost(message, tag = "2")]
    Level(RaiseLevel),
}

/// Publishes a member's attributes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Publish {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, optional, tag = "2")]
    pub record: Option<MemberRecord>,
}

/// Raises the cluster's feature level, after all members have reported that they support it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RaiseLevel {
    #[prost(uint32, tag = "1")]
    pub(crate) level: u32,
    /// The current members. The initial members get their records here, because no log entry added them.
    #[prost(uint64, repeated, tag = "2")]
    pub members: Vec<u64>,
}

/// A key and value to write to the `members` keyspace.
pub(crate) type MemberWrite = (Vec<u8>, Vec<u8>);

/// An in-memory copy of the `members` keyspace, with a record for every id ever used.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct MemberTable {
    level: u32,
    records: BTreeMap<NodeId, MemberRecord>,
}

/// Encodes the cluster's feature level for storage.
pub(crate) fn level_pair(level: u32) -> MemberWrite {
    (LEVEL_KEY.to_vec(), level.to_be_bytes().to_vec())
}

impl MemberTable {
    /// Rebuilds the table from the writes that [`MemberTable::apply`] and [`MemberTable::apply_membership`] returned.
    pub fn load(pairs: impl Iterator<Item = (Bytes, Bytes)>) -> Result<MemberTable, StorageError> {
        let corrupt = || StorageError::Record {
            what: "a member".into(),
        };
        let mut table = MemberTable::default();
        for (key, value) in pairs {
            if key == LEVEL_KEY {
                let level = <[u8; 4]>::try_from(value.as_ref()).map_err(|_| corrupt())?;
                table.level = u32::from_be_bytes(level);
                continue;
            }
            let id = <[u8; 8]>::try_from(key.as_ref()).map_err(|_| corrupt())?;
            let record = MemberRecord::decode(value).map_err(|_| corrupt())?;
            table.records.insert(u64::from_be_bytes(id), record);
        }
        Ok(table)
    }

    /// The feature level that every member supports. It is 0 until the leader first raises it.
    pub(crate) fn level(&self) -> u32 {
        self.level
    }

    /// Returns the record of a current or former member.
    pub fn get(&self, id: NodeId) -> Option<&MemberRecord> {
        self.records.get(&id)
    }

    /// Whether this id belongs to a removed member.
    pub(crate) fn is_removed(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|record| record.removed)
    }

    /// Returns the disk id that a member has published, if any.
    pub fn disk(&self, id: NodeId) -> Option<u64> {
        self.get(id).map(|record| record.disk).filter(|disk| *disk != 0)
    }

    /// Applies an entry and returns the writes to persist. On error, nothing needs to be written.
    pub(crate) fn apply(&mut self, entry: MembersEntry) -> Result<Vec<MemberWrite>, OpError> {
        match entry.body {
            Some(MembersBody::Publish(publish)) => self.publish(publish),
            Some(MembersBody::Level(raise)) => Ok(self.raise_level(&raise)),
            // The entry is of a kind that this release does not know.
            None => Err(OpError::NotCapable),
        }
    }

    fn publish(&mut self, publish: Publish) -> Result<Vec<MemberWrite>, OpError> {
        // The record is created if it is missing. A restored cluster starts with its level set and with no
        // records, so no `RaiseLevel` entry adds its initial members.
        let existing = self.records.entry(publish.id).or_default();
        if existing.removed {
            return Err(OpError::MemberNotFound);
        }
        let mut record = publish.record.ok_or(OpError::MemberNotFound)?;
        // A member that reuses its id with a new disk has lost the votes and entries that it acknowledged.
        let has_published_before = existing.disk != 0;
        if has_published_before && record.disk != existing.disk {
            return Err(OpError::MemberExists);
        }
        record.removed = false;
        *existing = record;
        Ok(vec![record_pair(publish.id, existing)])
    }

    fn raise_level(&mut self, raise: &RaiseLevel) -> Vec<MemberWrite> {
        let mut writes = Vec::new();
        if raise.level > self.level {
            self.level = raise.level;
            writes.push(level_pair(raise.level));
        }
        for id in &raise.members {
            writes.extend(self.insert_if_absent(*id));
        }
        writes
    }

    /// Adds records for new members in Raft's configuration, and permanently marks missing ones as removed.
    /// Returns the writes to persist.
    pub(crate) fn apply_membership(&mut self, membership: &Membership) -> Vec<MemberWrite> {
        let mut writes = Vec::new();
        for member in &membership.members {
            writes.extend(self.insert_if_absent(member.id));
        }
        for (id, record) in &mut self.records {
            if !record.removed && membership.get(*id).is_none() {
                record.removed = true;
                writes.push(record_pair(*id, record));
            }
        }
        writes
    }

    fn insert_if_absent(&mut self, id: NodeId) -> Option<MemberWrite> {
        if self.records.contains_key(&id) {
            return None;
        }
        let record = MemberRecord::default();
        let write = record_pair(id, &record);
        self.records.insert(id, record);
        Some(write)
    }
}

fn record_pair(id: NodeId, record: &MemberRecord) -> MemberWrite {
    (id.to_be_bytes().to_vec(), record.encode_to_vec())
}

#[cfg(test)]
impl MemberTable {
    /// Member 1 has published disk 7, member 2 has never started, and member 3 was removed.
    pub(crate) fn example() -> MemberTable {
        let published = MemberRecord {
            disk: 7,
            ..MemberRecord::default()
        };
        let removed = MemberRecord {
            removed: true,
            ..MemberRecord::default()
        };
        MemberTable {
            level: FEATURE_LEVEL,
            records: BTreeMap::from([(1, published), (2, MemberRecord::default()), (3, removed)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_host::Peer;

    use super::*;

    fn membership(ids: &[u64]) -> Membership {
        let peers: Vec<Peer> = ids
            .iter()
            .map(|id| Peer {
                id: *id,
                address: String::new(),
            })
            .collect();
        Membership::initial(&peers)
    }

    fn publish(id: u64, disk: u64) -> MembersEntry {
        let record = MemberRecord {
            name: format!("m{id}"),
            disk,
            level: FEATURE_LEVEL,
            ..MemberRecord::default()
        };
        MembersEntry {
            body: Some(MembersBody::Publish(Publish {
                id,
                record: Some(record),
            })),
        }
    }

    fn raise_level(level: u32, members: &[u64]) -> MembersEntry {
        let raise = RaiseLevel {
            level,
            members: members.to_vec(),
        };
        MembersEntry {
            body: Some(MembersBody::Level(raise)),
        }
    }

    #[test]
    fn member_lifecycle() {
        let mut table = MemberTable::default();
        let mut stored = BTreeMap::new();
        let mut write = |writes: Vec<MemberWrite>| stored.extend(writes);
        write(table.apply(raise_level(1, &[1, 2])).unwrap());

        // Member 1 may publish the same disk again, but not a different one.
        let disk = 7;
        let other_disk = 8;
        write(table.apply(publish(1, disk)).unwrap());
        write(table.apply(publish(1, disk)).unwrap());
        assert_eq!(
            table.apply(publish(1, other_disk)),
            Err(OpError::MemberExists),
            "another disk"
        );

        // Member 3 is added, publishes its disk, and is removed.
        write(table.apply_membership(&membership(&[1, 2, 3])));
        write(table.apply(publish(3, 9)).unwrap());
        write(table.apply_membership(&membership(&[1, 2])));
        assert_eq!(
            table.apply(publish(3, 9)),
            Err(OpError::MemberNotFound),
            "removed"
        );
        assert!(table.is_removed(3));
        assert!(!table.is_removed(2));
        assert!(table.get(4).is_none());
        assert_eq!(table.level(), 1);
        assert_eq!(table.disk(1), Some(disk));
        assert_eq!(table.disk(2), None);

        // Raft's configuration lists member 3 again.
        write(table.apply_membership(&membership(&[1, 2, 3])));
        assert!(table.is_removed(3), "a removed id stays removed");

        // Member 8 publishes without having been added.
        write(table.apply(publish(8, 1)).unwrap());
        assert_eq!(
            table.disk(8),
            Some(1),
            "an initial member of a restored cluster needs no prior record"
        );
        write(table.apply(raise_level(0, &[])).unwrap());
        assert_eq!(table.level(), 1, "the level never decreases");

        let pairs = stored.into_iter().map(|(k, v)| (Bytes::from(k), Bytes::from(v)));
        assert_eq!(
            MemberTable::load(pairs).unwrap(),
            table,
            "the stored table equals the in-memory table"
        );
    }
}
