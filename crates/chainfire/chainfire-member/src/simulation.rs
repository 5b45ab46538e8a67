//! A member without sockets or tasks, for use by the simulator (`chainfire-sim`) only.
//!
//! It runs the real state machine on an in-memory engine, and exposes each step that the services would take
//! as a non-blocking call.
//!
//! A *read barrier* waits until a member has applied every acknowledged write. A lease *checkpoint* stores
//! the remaining TTL in the log for the next leader. The *feature level* is the version of the log's entries.

use std::sync::{Arc, atomic::AtomicU64};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{
    Event, KeyValue, OpError, StoreFailure, check,
    watch::{ChangeSource, HistoryLimits, Page, PageQuery},
};
use kv_engine::{Batch, Engine};
use prost::Message;
use raft_host::{LeaderInfo, StateMachine};

use crate::{
    lease::leader::LeaseAction,
    state::{
        clock::Clock,
        convert,
        error::StorageError,
        hash::hash_all,
        machine::{Machine, SharedState},
        members::{self, FEATURE_LEVEL},
        record::{CheckpointLeases, ExpireLeases, LogBody, LogRecord, ReplyBody, ReplyRecord},
        tables::Tables,
    },
    watch::{Reader, ReaderLimits},
};

/// Size of the ring of recent changes. It is small so that watchers often fall back to storage.
const RING_BYTES: usize = 4 << 10;
/// The limits are small, so that segments end inside revisions and the caches often evict.
const READER_LIMITS: ReaderLimits = ReaderLimits {
    ring_page_revisions: 16,
    inline_revision_events: 3,
    history: HistoryLimits {
        index_bytes: 2 << 10,
        event_cache_bytes: 2 << 10,
        segment_events: 5,
        segment_read_bytes: 1 << 10,
    },
};
/// The multiplier that [`Member::digest`] mixes with.
const FNV_PRIME: u64 = 0x0100_0000_01B3;

/// A command that the simulator proposes to Raft.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    /// Revokes leases that have expired on the leader's clock.
    Expire(LeaseDecision),
    /// Records each lease's remaining TTL on the leader's clock, in seconds. 0 clears the checkpoint.
    Checkpoint(LeaseDecision, Vec<i64>),
}

/// The leases that a leader has decided to expire or checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct LeaseDecision {
    pub ids: Vec<i64>,
    /// Log index of each lease's grant. It distinguishes a lease from a later one with the same id.
    pub grant_indexes: Vec<u64>,
    /// Term of the leader that made the decision.
    pub term: u64,
}

/// The state machine's response to a [`Command`].
#[derive(Clone, Debug, PartialEq)]
pub enum CommandResponse {
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Granted(pb::LeaseGrantResponse),
    /// Success without a payload. Holds the revision after the command.
    Done(i64),
}

impl Command {
    /// Validates the command as the gRPC services do, and encodes it as a log entry.
    pub fn encode(&self) -> Result<Bytes, OpError> {
        let body = match self.clone() {
            Command::Put(message) => {
                check::put(&convert::put(message.clone()))?;
                LogBody::Put(message)
            }
            Command::Delete(message) => {
                check::delete(&convert::delete(message.clone()))?;
                LogBody::Delete(message)
            }
            Command::Txn(message) => {
                check::txn(&convert::txn(message.clone())?)?;
                LogBody::Txn(message)
            }
            Command::Compact(message) => LogBody::Compact(message),
            Command::Grant(message) => LogBody::Grant(message),
            Command::Revoke(message) => LogBody::Revoke(message),
            Command::Expire(decision) => LogBody::Expire(ExpireLeases {
                ids: decision.ids,
                grant_indexes: decision.grant_indexes,
                term: decision.term,
            }),
            Command::Checkpoint(decision, remaining_s) => {
                LogBody::Checkpoint(checkpoint_record(decision, remaining_s))
            }
        };
        let record = LogRecord {
            body: Some(body),
            caller: None,
        };
        Ok(record.encode_to_vec().into())
    }

    /// Decodes a log entry. Returns `None` for commands that the simulator's clients never send.
    pub fn decode(entry: &[u8]) -> Option<Command> {
        Some(match LogRecord::decode(entry).ok()?.body? {
            LogBody::Put(message) => Command::Put(message),
            LogBody::Delete(message) => Command::Delete(message),
            LogBody::Txn(message) => Command::Txn(message),
            LogBody::Compact(message) => Command::Compact(message),
            LogBody::Grant(message) => Command::Grant(message),
            LogBody::Revoke(message) => Command::Revoke(message),
            LogBody::Expire(message) => Command::Expire(message.into()),
            LogBody::Checkpoint(message) => checkpoint_command(message),
            _ => return None,
        })
    }
}

impl From<ExpireLeases> for LeaseDecision {
    fn from(expire: ExpireLeases) -> LeaseDecision {
        LeaseDecision {
            ids: expire.ids,
            grant_indexes: expire.grant_indexes,
            term: expire.term,
        }
    }
}

fn checkpoint_record(decision: LeaseDecision, remaining_s: Vec<i64>) -> CheckpointLeases {
    CheckpointLeases {
        ids: decision.ids,
        remaining_s,
        grant_indexes: decision.grant_indexes,
        term: decision.term,
    }
}

fn checkpoint_command(checkpoint: CheckpointLeases) -> Command {
    let decision = LeaseDecision {
        ids: checkpoint.ids,
        grant_indexes: checkpoint.grant_indexes,
        term: checkpoint.term,
    };
    Command::Checkpoint(decision, checkpoint.remaining_s)
}

impl CommandResponse {
    /// Decodes the state machine's reply.
    pub fn decode(bytes: &[u8]) -> Result<CommandResponse, OpError> {
        let reply = ReplyRecord::decode(bytes).map_err(|_| OpError::Corrupt)?;
        Ok(match reply.body.ok_or(OpError::Corrupt)? {
            ReplyBody::Refused(error_code) => return Err(ReplyBody::error(error_code)),
            ReplyBody::Put(reply) => CommandResponse::Put(reply),
            ReplyBody::Delete(reply) => CommandResponse::Delete(reply),
            ReplyBody::Txn(reply) => CommandResponse::Txn(reply),
            ReplyBody::Granted(reply) => CommandResponse::Granted(reply),
            ReplyBody::Done(revision) => CommandResponse::Done(revision),
            _ => return Err(OpError::Corrupt),
        })
    }
}

/// The next action that the leader must take on leases.
#[derive(Clone, Debug)]
pub enum LeaseStep {
    /// Propose this command, which expires the leases with these ids.
    Expire(Command, Vec<i64>),
    /// Propose this command, and pass it to [`Member::on_checkpoint_applied`] once it is applied.
    Checkpoint(Command),
    /// Nothing is due for this many milliseconds.
    Wait(u64),
}

/// The services' handle to a simulated member's state.
#[derive(Clone, Debug)]
pub struct Member {
    shared: Arc<SharedState>,
    reader: Reader,
}

impl Member {
    /// Opens the state stored in `engine`. `clock` is this member's local time in milliseconds.
    pub fn open(
        engine: Engine,
        clock: Arc<AtomicU64>,
        #[cfg(feature = "planted-bugs")] plant: Option<chainfire_core::faulty::PlantedBug>,
    ) -> Result<(Box<dyn StateMachine>, Member), String> {
        init_feature_level(&engine).map_err(|error| error.to_string())?;
        let (machine, shared) =
            Machine::open(engine, Clock::Simulated(clock), RING_BYTES).map_err(|e| e.to_string())?;
        #[cfg(feature = "planted-bugs")]
        machine.plant(plant);
        let reader = Reader::new(shared.clone(), READER_LIMITS);
        Ok((Box::new(machine), Member { shared, reader }))
    }

    /// Revision of the last change.
    pub fn revision(&self) -> i64 {
        self.shared.store().revision()
    }

    /// Oldest readable revision.
    pub fn compacted(&self) -> i64 {
        self.shared.store().compacted()
    }

    /// The newest revision that may be sent to watchers.
    pub fn published(&self) -> i64 {
        *self.shared.revisions().borrow()
    }

    /// Returns the id, granted TTL in seconds and number of keys of every lease.
    pub fn leases(&self) -> Vec<(i64, i64, usize)> {
        let store = self.shared.store();
        let leases = store.leases();
        leases
            .iter()
            .map(|(id, lease)| (id, lease.ttl_s, lease.keys.len()))
            .collect()
    }

    /// Checksum of everything that is replicated.
    pub fn digest(&self) -> Result<u64, String> {
        let checksum = hash_all(&self.shared.tables).map_err(|e| e.to_string())?;
        let store = self.shared.store();
        // Start with the checksum of the stored tables, and mix in the state that is held in memory.
        let mut digest = u64::from(checksum.hash);
        let mut mix = |number: u64| digest = (digest ^ number).wrapping_mul(FNV_PRIME).rotate_left(17);
        mix(store.revision().cast_unsigned());
        mix(store.compacted().cast_unsigned());
        for (id, lease) in store.leases().iter() {
            mix(id.cast_unsigned());
            mix(lease.ttl_s.cast_unsigned());
            mix(lease.remaining_s.cast_unsigned());
            for byte in lease.keys.iter().flat_map(|key| key.iter()) {
                mix(u64::from(*byte));
            }
        }
        Ok(digest)
    }

    /// Returns the running hash of all entries up to `index`, if it is still retained.
    pub fn state_hash(&self, index: u64) -> Option<u64> {
        let hash = self.shared.state_hash_at(index)?;
        // For an index that is not applied yet, `state_hash_at` returns the latest hash instead.
        if hash.index != index {
            return None;
        }
        Some(hash.digest.value())
    }

    /// Runs one step of reclaiming space after a compaction. Returns false if there was nothing to do.
    pub fn reclaim(&self) -> Result<bool, String> {
        self.shared.reclaimer.step().map_err(|e| e.to_string())
    }

    /// Reads a range from local state. For a linearizable read, the caller must pass a read barrier first.
    pub fn range(&self, message: pb::RangeRequest) -> Result<pb::RangeResponse, OpError> {
        let range = convert::range(message)?;
        check::range(&range)?;
        let outcome = self.shared.store().range(&range).map_err(to_op_error)?;
        Ok(convert::range_reply(outcome))
    }

    /// Whether the transaction is read-only, so that [`Member::read_txn`] can serve it.
    pub fn is_read_only(message: &pb::TxnRequest) -> bool {
        convert::txn(message.clone()).is_ok_and(|txn| txn.is_read_only())
    }

    /// Executes a read-only transaction. The caller must pass a read barrier first.
    pub fn read_txn(&self, message: pb::TxnRequest) -> Result<pb::TxnResponse, OpError> {
        let txn = convert::txn(message)?;
        check::txn(&txn)?;
        let outcome = self.shared.store().read_txn(&txn).map_err(to_op_error)?;
        Ok(convert::txn_reply(outcome))
    }

    /// Records that this member leads `term`. Call it after a read barrier in that term.
    pub fn begin_leading(&self, term: u64) {
        self.shared.begin_leading(term);
    }

    /// Records that this member is no longer the leader.
    pub fn end_leading(&self) {
        self.shared.end_leading();
    }

    /// Returns the leader's next action on leases.
    pub fn next_lease_step(&self) -> LeaseStep {
        match self.shared.next_lease_action() {
            LeaseAction::Expire(expire) => {
                let ids = expire.ids.clone();
                LeaseStep::Expire(Command::Expire(expire.into()), ids)
            }
            LeaseAction::Checkpoint(checkpoint) => LeaseStep::Checkpoint(checkpoint_command(checkpoint)),
            LeaseAction::Wait(wait) => LeaseStep::Wait(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
        }
    }

    /// Reports that the proposal to expire these leases failed.
    pub fn on_expiry_failed(&self, ids: &[i64]) {
        self.shared.on_expiry_failed(ids);
    }

    /// Reports that a checkpoint command was applied.
    pub fn on_checkpoint_applied(&self, command: &Command) {
        if let Command::Checkpoint(decision, remaining_s) = command.clone() {
            self.shared
                .on_checkpoint_applied(&checkpoint_record(decision, remaining_s));
        }
    }

    /// Renews a lease. The caller must pass a read barrier first.
    ///
    /// [`OpError::NotLeader`] is also returned when the renewal must be retried after the next [`LeaseStep`].
    pub fn renew(&self, id: i64, info: LeaderInfo) -> Result<i64, OpError> {
        let ttls = self.shared.renew(&[id], info)?;
        match ttls.first() {
            Some(Some(ttl_s)) => Ok(*ttl_s),
            // The lease has a checkpoint, which the next step clears.
            _ => Err(OpError::NotLeader),
        }
    }

    /// Returns a lease's remaining TTL. The caller must pass a read barrier first.
    pub fn remaining(&self, id: i64, info: LeaderInfo) -> Result<i64, OpError> {
        self.shared.remaining(id, info)
    }
}

/// Sets the cluster's feature level to this release's, as if every member had run it from the first log
/// entry.
fn init_feature_level(engine: &Engine) -> Result<(), StorageError> {
    let tables = Tables::open(engine.clone())?;
    if tables.members()?.level() >= FEATURE_LEVEL {
        return Ok(());
    }
    let (key, value) = members::level_pair(FEATURE_LEVEL);
    let mut batch = Batch::new();
    batch.put(&tables.members, key, value);
    Ok(tables.engine.write(batch)?)
}

fn to_op_error(failure: StoreFailure<StorageError>) -> OpError {
    match failure {
        StoreFailure::Refused(error) => error,
        StoreFailure::Storage(_) => OpError::Corrupt,
    }
}

/// Stored state cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(String);

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> ReadError {
        ReadError(error.to_string())
    }
}

impl ChangeSource for Member {
    type Error = ReadError;

    fn compacted(&self) -> i64 {
        Member::compacted(self)
    }

    fn recent(&self, from: i64, until: i64) -> Option<Page> {
        self.reader.recent(from, until)
    }

    fn stored(&self, query: &PageQuery<'_>) -> Result<Option<Page>, ReadError> {
        Ok(self.reader.stored(query)?)
    }

    fn prev_kv(&self, event: &Event) -> Result<Option<KeyValue>, ReadError> {
        Ok(self.reader.prev_kv(event)?)
    }
}
