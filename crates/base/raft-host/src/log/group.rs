//! One group's part of the log, and its implementation of `raft::Storage`.
//!
//! Besides its entries, a group stores two records in raft-engine: a [`HardStateRecord`] and a
//! [`GroupRecord`]. Methods that take a [`Batch`] change the in-memory state at once and add the matching
//! writes to the batch, which the caller must queue. An entry stays in the cache until it is durable,
//! because raft-engine does not know it before.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use raft_engine::env::FileSystem;
use raft_engine::{Command, Engine};

use super::{Batch, EntryExt, open_error};
use crate::convert::{membership_from_record, membership_to_record};
use crate::wire::MembershipRecord;
use crate::{LogSummary, Membership, OpenError};

/// Key of a group's [`HardStateRecord`].
pub(super) const KEY_HARD_STATE: &[u8] = b"h";
/// Key of a group's [`GroupRecord`].
pub(super) const KEY_GROUP: &[u8] = b"g";
/// Maximum size of the in-memory cache of the newest entries, unless more than that is not durable yet.
const CACHE_BYTES: usize = 16 << 20;
/// Size to which the cache shrinks once all members have its entries. The remainder serves a member that
/// turns out to lag after an election.
const IDLE_CACHE_BYTES: usize = 256 << 10;
/// Approximate memory that an entry takes in addition to its data and context.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Index and term at which a new group's log starts. It is not 0, so that a member that joins with an empty
/// log always gets a snapshot, which includes the membership.
const INITIAL_INDEX_AND_TERM: u64 = 1;

#[derive(Clone, PartialEq, prost::Message)]
struct HardStateRecord {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    vote: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// A snapshot's log position, with the membership at that position.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotPosition {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) membership: Option<MembershipRecord>,
}

/// A membership, with the log index from which it is in effect.
#[derive(Clone, PartialEq, prost::Message)]
struct MembershipAt {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(message, optional, tag = "2")]
    membership: Option<MembershipRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct GroupRecord {
    /// The log begins after this entry.
    #[prost(uint64, tag = "1")]
    truncated_index: u64,
    #[prost(uint64, tag = "2")]
    truncated_term: u64,
    /// The membership in effect at `truncated_index` and all later ones, oldest first. After a restart, the
    /// state machine may resume at any index of the log and needs the membership at that index.
    #[prost(message, repeated, tag = "3")]
    memberships: Vec<MembershipAt>,
    /// A snapshot whose content is being installed in the state machine. If this is set after a restart, a
    /// crash interrupted the installation, and the caller must finish or abort it.
    #[prost(message, optional, tag = "4")]
    installing: Option<SnapshotPosition>,
}

pub(crate) struct GroupLog<F: FileSystem> {
    engine: Arc<Engine<F>>,
    group: u64,
    hard_state: HardState,
    record: GroupRecord,
    /// The checksum of the stored [`GroupRecord`]. The log XORs the checksums of all records into one digest,
    /// by which it detects a lost record when it is opened.
    record_digest: u32,
    /// The checksum of the stored [`HardStateRecord`], which is part of the same digest.
    hard_state_digest: u32,
    last_index: u64,
    last_term: u64,
    /// The newest entries, consecutive and oldest first.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// The index of the last entry that the state machine has applied. Snapshots are taken at this index.
    applied: u64,
    /// The membership in effect at `applied`.
    membership: Membership,
    /// The first read error. It is stored here because `raft` does not reliably propagate storage errors.
    read_error: RefCell<Option<String>>,
}

impl<F: FileSystem> GroupLog<F> {
    /// Loads the group, or adds it to `batch` with the membership `initial` if it is new. The caller must
    /// call [`GroupLog::start_replay_at`] before `raft` uses the log.
    pub(super) fn open(
        engine: Arc<Engine<F>>,
        dir: &Path,
        group: u64,
        initial: &Membership,
        batch: &mut Batch,
    ) -> Result<GroupLog<F>, OpenError> {
        let damaged = |reason: String| OpenError::Damaged {
            dir: dir.to_owned(),
            reason,
        };
        let mut log = GroupLog {
            hard_state: HardState::default(),
            record: GroupRecord::default(),
            record_digest: 0,
            hard_state_digest: 0,
            last_index: 0,
            last_term: 0,
            cache: VecDeque::new(),
            cache_bytes: 0,
            applied: 0,
            membership: Membership::default(),
            read_error: RefCell::new(None),
            group,
            engine,
        };
        match log.engine.get(group, KEY_GROUP) {
            None => log.create(initial, batch).map_err(damaged)?,
            Some(record_bytes) => log.load(&record_bytes).map_err(damaged)?,
        }

        // The entries must reach from the truncation point at least to the commit index.
        log.last_index = log.engine.last_index(group).unwrap_or(log.record.truncated_index);
        let lacks_head = log
            .engine
            .first_index(group)
            .is_some_and(|first| first > log.record.truncated_index + 1);
        let lacks_tail =
            log.last_index < log.record.truncated_index || log.last_index < log.hard_state.commit;
        if lacks_head || lacks_tail {
            return Err(damaged(format!(
                "group {group} has entries from {:?} to {}, but should have all from {} to at least {}",
                log.engine.first_index(group),
                log.last_index,
                log.record.truncated_index + 1,
                log.hard_state.commit
            )));
        }
        log.last_term = log
            .term(log.last_index)
            .map_err(|e| damaged(format!("group {group}: {e}")))?;
        Ok(log)
    }

    /// Loads a stored group. `record_bytes` is its encoded [`GroupRecord`].
    fn load(&mut self, record_bytes: &[u8]) -> Result<(), String> {
        let group = self.group;
        self.record =
            GroupRecord::decode(record_bytes).map_err(|e| format!("the record of group {group}: {e}"))?;
        self.record_digest = super::record_digest(group, KEY_GROUP, record_bytes);

        let hard_state_bytes = self.engine.get(group, KEY_HARD_STATE).unwrap_or_default();
        self.hard_state_digest = super::record_digest(group, KEY_HARD_STATE, &hard_state_bytes);
        let stored = HardStateRecord::decode(hard_state_bytes.as_slice())
            .map_err(|e| format!("the hard state of group {group}: {e}"))?;
        self.hard_state.term = stored.term;
        self.hard_state.vote = stored.vote;
        self.hard_state.commit = stored.commit;
        Ok(())
    }

    /// Stores a new group. `initial` is empty on a node that joins a running group; its log starts at index 0.
    fn create(&mut self, initial: &Membership, batch: &mut Batch) -> Result<(), String> {
        let is_founding_member = !initial.members.is_empty();
        if is_founding_member {
            self.record.truncated_index = INITIAL_INDEX_AND_TERM;
            self.record.truncated_term = INITIAL_INDEX_AND_TERM;
            self.hard_state.term = INITIAL_INDEX_AND_TERM;
            self.hard_state.commit = INITIAL_INDEX_AND_TERM;
        }
        let index = self.record.truncated_index;
        self.record.memberships = vec![MembershipAt {
            index,
            membership: Some(membership_to_record(initial)),
        }];
        self.put_record(batch)?;
        self.put_hard_state(batch)
    }

    /// Whether the log has never been compacted. Only then may the state machine be behind the start of the
    /// log: a new group's log starts at `INITIAL_INDEX_AND_TERM`, while its empty state machine is at 0.
    pub(crate) fn is_uncompacted(&self) -> bool {
        self.record.truncated_index <= INITIAL_INDEX_AND_TERM
    }

    pub(crate) fn truncated_index(&self) -> u64 {
        self.record.truncated_index
    }

    pub(crate) fn last_entry_index(&self) -> u64 {
        self.last_index
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(crate) fn installing(&self) -> Option<&SnapshotPosition> {
        self.record.installing.as_ref()
    }

    /// Returns the first error from reading the log. The group cannot continue after one.
    pub(crate) fn read_error(&self) -> Option<String> {
        self.read_error.borrow().clone()
    }

    /// Prepares to apply the entries after `applied`, the index that the state machine has reached. Restores
    /// the membership at that index.
    ///
    /// The stored commit index can be out of date after a power failure. A membership is stored only after
    /// its entry was committed, so the commit index is raised to the newest stored membership's index.
    /// Without that, this member could keep an older membership and request votes from nodes that were
    /// removed and may no longer exist.
    pub(crate) fn start_replay_at(&mut self, applied: u64) {
        self.applied = applied;

        let last_change_index = self.record.memberships.last().map_or(0, |newest| newest.index);
        let known_committed = applied.max(last_change_index.min(self.last_index));
        self.hard_state.commit = self.hard_state.commit.max(known_committed);

        let in_effect = self.record.memberships.iter().rev().find(|m| m.index <= applied);
        let stored = in_effect.and_then(|m| m.membership.as_ref());
        self.membership = stored.map(membership_from_record).unwrap_or_default();
    }

    /// Whether `node` is the only voter of the newest stored membership.
    pub(crate) fn has_sole_voter(&self, node: u64) -> bool {
        let summary = self.summary();
        summary.membership.voters().eq([node]) && summary.membership.outgoing.is_empty()
    }

    /// Raises the commit index over the entries that a sole voter has on disk, which is a majority. The stored
    /// index lags, so a restart would otherwise hide the last acknowledged writes until the next election.
    pub(crate) fn commit_as_sole_voter(&mut self, dir: &Path) -> Result<(), OpenError> {
        // Start after the last known membership, because a change may be committed but not applied yet.
        let last_change_index = self.record.memberships.last().map_or(0, |newest| newest.index);
        let known_index = last_change_index
            .max(self.applied)
            .max(self.record.truncated_index);
        for index in known_index + 1..=self.last_index {
            let stored = self.engine.get_entry::<EntryExt>(self.group, index);
            let stored = stored.map_err(|error| open_error(dir, error))?;
            let Some(entry) = stored.filter(|entry| entry.index == index) else {
                return Err(OpenError::Damaged {
                    dir: dir.to_owned(),
                    reason: format!("entry {index} of group {} is missing", self.group),
                });
            };
            if entry.get_entry_type() != EntryType::EntryNormal {
                break;
            }
            self.hard_state.commit = self.hard_state.commit.max(index);
        }
        Ok(())
    }

    /// Treats all entries as committed, for recovery from a lost majority. The new commit index is persisted
    /// only with the next write of the hard state.
    pub(crate) fn commit_everything(&mut self) {
        self.hard_state.commit = self.last_index;
    }

    pub(crate) fn summary(&self) -> LogSummary {
        let newest = self.record.memberships.last().and_then(|m| m.membership.as_ref());
        LogSummary {
            term: self.hard_state.term,
            committed: self.hard_state.commit,
            first_index: self.record.truncated_index + 1,
            last_index: self.last_index,
            last_term: self.last_term,
            membership: newest.map(membership_from_record).unwrap_or_default(),
        }
    }

    pub(crate) fn set_applied(&mut self, index: u64) {
        self.applied = index;
    }

    /// Adds entries and the hard state to a batch. A change of the commit index alone is not written, because
    /// it can be recovered from the leader.
    ///
    /// `forget_hard_state` skips the write of the hard state. It is a deliberate bug, which a test turns on
    /// to prove that the simulator detects a lost vote.
    pub(crate) fn append(
        &mut self,
        batch: &mut Batch,
        entries: Vec<Entry>,
        hard_state: Option<&HardState>,
        forget_hard_state: bool,
    ) -> Result<(), String> {
        let mut write_hard_state = !entries.is_empty();
        if let Some(hard_state) = hard_state {
            let term_or_vote_changed =
                hard_state.term != self.hard_state.term || hard_state.vote != self.hard_state.vote;
            write_hard_state |= term_or_vote_changed;
            self.hard_state = hard_state.clone();
        }
        if write_hard_state && !forget_hard_state {
            self.put_hard_state(batch)?;
        }

        let Some(first_new_index) = entries.first().map(|e| e.index) else {
            return Ok(());
        };
        batch
            .records
            .add_entries::<EntryExt>(self.group, &entries)
            .map_err(|e| e.to_string())?;

        // The new entries replace any cached entries with the same or a higher index.
        while self.cache.back().is_some_and(|e| e.index >= first_new_index) {
            self.cache_bytes -= self.cache.pop_back().map_or(0, |e| entry_size(&e));
        }
        for entry in entries {
            self.last_index = entry.index;
            self.last_term = entry.term;
            self.cache_bytes += entry_size(&entry);
            self.cache.push_back(entry);
        }
        Ok(())
    }

    /// Shrinks the cache, but keeps the entries after `durable`. The entries before `unneeded` are applied
    /// and, on a leader, every member has them.
    pub(crate) fn shrink_cache(&mut self, durable: u64, unneeded: u64) {
        while let Some(oldest) = self.cache.front()
            && oldest.index <= durable
        {
            let limit = if oldest.index < unneeded {
                IDLE_CACHE_BYTES
            } else {
                CACHE_BYTES
            };
            if self.cache_bytes <= limit {
                return;
            }
            self.evict_oldest();
        }
    }

    pub(crate) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Raises the commit index to `index` and stores it. The entries up to `index` must be queued already.
    pub(crate) fn set_committed(&mut self, batch: &mut Batch, index: u64) -> Result<(), String> {
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.put_hard_state(batch)
    }

    /// Stores the membership that takes effect at entry `index`.
    pub(crate) fn set_membership(
        &mut self,
        batch: &mut Batch,
        index: u64,
        membership: Membership,
    ) -> Result<(), String> {
        self.record.memberships.retain(|m| m.index < index);
        self.record.memberships.push(MembershipAt {
            index,
            membership: Some(membership_to_record(&membership)),
        });
        self.membership = membership;
        self.put_record(batch)
    }

    /// Drops entries up to and including `index`, which the state machine has on disk.
    pub(crate) fn compact(&mut self, batch: &mut Batch, index: u64) -> Result<(), String> {
        let term = self.term(index).map_err(|e| format!("entry {index}: {e}"))?;
        self.record.truncated_index = index;
        self.record.truncated_term = term;
        // Keep the membership that is in effect at `index`, and all later ones.
        let keep_from = self
            .record
            .memberships
            .iter()
            .rposition(|m| m.index <= index)
            .unwrap_or(0);
        self.record.memberships.drain(..keep_from);
        self.put_record(batch)?;
        batch
            .records
            .add_command(self.group, Command::Compact { index: index + 1 });
        while self.cache.front().is_some_and(|e| e.index <= index) {
            self.evict_oldest();
        }
        Ok(())
    }

    /// Records that the state machine is about to be replaced by a snapshot.
    pub(crate) fn begin_install(
        &mut self,
        batch: &mut Batch,
        snapshot: SnapshotPosition,
    ) -> Result<(), String> {
        self.record.installing = Some(snapshot);
        self.put_record(batch)
    }

    /// Resets the log to start after the snapshot, which must be durable in the state machine.
    pub(crate) fn finish_install(&mut self, batch: &mut Batch) -> Result<(), String> {
        let Some(snapshot) = self.record.installing.take() else {
            return Ok(());
        };
        batch.records.add_command(self.group, Command::Clean);
        let membership = snapshot.membership;
        self.membership = membership
            .as_ref()
            .map(membership_from_record)
            .unwrap_or_default();
        self.record = GroupRecord {
            truncated_index: snapshot.index,
            truncated_term: snapshot.term,
            memberships: vec![MembershipAt {
                index: snapshot.index,
                membership,
            }],
            installing: None,
        };
        self.cache.clear();
        self.cache_bytes = 0;
        self.last_index = snapshot.index;
        self.last_term = snapshot.term;
        self.applied = snapshot.index;
        self.hard_state.commit = self.hard_state.commit.max(snapshot.index);
        self.hard_state.term = self.hard_state.term.max(snapshot.term);
        self.put_record(batch)?;
        self.put_hard_state(batch)
    }

    /// Cancels an installation that did not reach the state machine.
    pub(crate) fn abort_install(&mut self, batch: &mut Batch) -> Result<(), String> {
        self.record.installing = None;
        self.put_record(batch)
    }

    /// Deletes everything except the term and vote from disk. The group must be opened again before it is
    /// used, because the in-memory view of its entries is not reset.
    pub(crate) fn clear(&mut self, batch: &mut Batch) -> Result<(), String> {
        if self.last_index == 0 {
            return Ok(());
        }
        batch.records.add_command(self.group, Command::Clean);
        self.hard_state.commit = 0;
        self.record = GroupRecord {
            memberships: vec![MembershipAt {
                index: 0,
                membership: Some(MembershipRecord::default()),
            }],
            ..GroupRecord::default()
        };
        self.put_record(batch)?;
        self.put_hard_state(batch)
    }

    fn put_record(&mut self, batch: &mut Batch) -> Result<(), String> {
        let bytes = self.record.encode_to_vec();
        batch.put(self.group, KEY_GROUP, bytes, &mut self.record_digest)
    }

    fn put_hard_state(&mut self, batch: &mut Batch) -> Result<(), String> {
        let record = HardStateRecord {
            term: self.hard_state.term,
            vote: self.hard_state.vote,
            commit: self.hard_state.commit,
        };
        let bytes = record.encode_to_vec();
        batch.put(self.group, KEY_HARD_STATE, bytes, &mut self.hard_state_digest)
    }

    fn evict_oldest(&mut self) {
        if let Some(entry) = self.cache.pop_front() {
            self.cache_bytes -= entry_size(&entry);
        }
    }

    pub(crate) fn cached(&self, index: u64) -> Option<&Entry> {
        let first_cached_index = self.cache.front()?.index;
        let offset = index.checked_sub(first_cached_index)?;
        self.cache.get(usize::try_from(offset).ok()?)
    }

    fn record_read_error(&self, index: u64, error: &str) -> raft::Error {
        let message = format!("reading entry {index} of group {} failed: {error}", self.group);
        self.read_error.borrow_mut().get_or_insert(message.clone());
        raft::Error::Store(StorageError::Other(message.into()))
    }
}

/// Returns an entry's approximate size in memory.
fn entry_size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES
}

impl<F: FileSystem> Storage for GroupLog<F> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.membership.conf_state(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.record.truncated_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last_index + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut bytes = 0u64;
        for index in low..high {
            let entry = match self.cached(index) {
                Some(entry) => entry.clone(),
                None => match self.engine.get_entry::<EntryExt>(self.group, index) {
                    Ok(Some(entry)) if entry.index == index => entry,
                    Ok(_) => return Err(self.record_read_error(index, "it is missing")),
                    Err(e) => return Err(self.record_read_error(index, &e.to_string())),
                },
            };
            bytes += entry_size(&entry) as u64;
            // `raft` expects at least one entry, however large it is.
            if bytes > max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.record.truncated_index {
            return Ok(self.record.truncated_term);
        }
        if index < self.record.truncated_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last_index {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        // `last_term` is still 0 while `open` calls this to look it up.
        if index == self.last_index && self.last_term > 0 {
            return Ok(self.last_term);
        }
        if let Some(entry) = self.cached(index) {
            return Ok(entry.term);
        }
        match self.engine.get_entry::<EntryExt>(self.group, index) {
            Ok(Some(entry)) => Ok(entry.term),
            Ok(None) => Err(self.record_read_error(index, "it is missing")),
            Err(e) => Err(self.record_read_error(index, &e.to_string())),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.record.truncated_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    /// Returns only the snapshot's metadata. Its content is read from the state machine when the message is
    /// sent.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.applied < request_index {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let conf: ConfState = self.membership.conf_state();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.applied;
        metadata.term = self.term(self.applied)?;
        metadata.set_conf_state(conf);
        Ok(snapshot)
    }
}
