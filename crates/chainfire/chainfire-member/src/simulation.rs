//! A member without sockets or tasks, for use by the simulator (`chainfire-sim`) only.
//!
//! It runs the real state machine on an in-memory engine, and exposes each step that the services would take
//! as a non-blocking call.

use std::sync::{Arc, atomic::AtomicU64};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{
    Event, Failure, KeyValue, OpError, Point, check,
    storage::RevisionReader,
    watch::{Change, Page, Source},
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
        machine::{Machine, SharedState, previous},
        members::{self, LEVEL},
        record::{CheckpointLeases, ExpireLeases, LogBody, LogRecord, ReplyBody, ReplyRecord},
        tables::Tables,
    },
};

/// Size of the ring of recent changes. It is small so that watchers often fall back to storage.
const RING_BYTES: usize = 4 << 10;
/// Maximum number of revisions in one page that is read for a watcher.
const PAGE: usize = 16;

/// A command that the simulator proposes to Raft.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the names are those of etcd's calls")]
pub enum Command {
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    /// Revokes leases that have expired on the leader's clock.
    Expire(Decided),
    /// Records each lease's remaining TTL on the leader's clock, in seconds. 0 clears the checkpoint.
    Checkpoint(Decided, Vec<i64>),
}

/// The leases that a leader has decided to expire or checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Decided {
    pub ids: Vec<i64>,
    /// Log index of each lease's grant. It distinguishes a lease from a later one with the same id.
    pub lives: Vec<u64>,
    /// Term of the leader that made the decision.
    pub term: u64,
}

/// The state machine's response to a [`Command`].
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the names are those of etcd's calls")]
pub enum Answer {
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
            Command::Expire(of) => LogBody::Expire(ExpireLeases {
                ids: of.ids,
                lives: of.lives,
                term: of.term,
            }),
            Command::Checkpoint(of, remaining_s) => LogBody::Checkpoint(checkpoint(of, remaining_s)),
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
            LogBody::Checkpoint(message) => decided(message),
            _ => return None,
        })
    }
}

impl From<ExpireLeases> for Decided {
    fn from(expire: ExpireLeases) -> Decided {
        Decided {
            ids: expire.ids,
            lives: expire.lives,
            term: expire.term,
        }
    }
}

fn checkpoint(of: Decided, remaining_s: Vec<i64>) -> CheckpointLeases {
    CheckpointLeases {
        ids: of.ids,
        remaining_s,
        lives: of.lives,
        term: of.term,
    }
}

fn decided(checkpoint: CheckpointLeases) -> Command {
    let of = Decided {
        ids: checkpoint.ids,
        lives: checkpoint.lives,
        term: checkpoint.term,
    };
    Command::Checkpoint(of, checkpoint.remaining_s)
}

impl Answer {
    /// Decodes the state machine's reply.
    pub fn decode(bytes: &[u8]) -> Result<Answer, OpError> {
        let reply = ReplyRecord::decode(bytes).map_err(|_| OpError::Corrupt)?;
        Ok(match reply.body.ok_or(OpError::Corrupt)? {
            ReplyBody::Refused(place) => return Err(ReplyBody::error(place)),
            ReplyBody::Put(reply) => Answer::Put(reply),
            ReplyBody::Delete(reply) => Answer::Delete(reply),
            ReplyBody::Txn(reply) => Answer::Txn(reply),
            ReplyBody::Granted(reply) => Answer::Granted(reply),
            ReplyBody::Done(revision) => Answer::Done(revision),
            _ => return Err(OpError::Corrupt),
        })
    }
}

/// The next action that the leader must take on leases.
#[derive(Clone, Debug)]
pub enum LeaseStep {
    /// Propose this command, which expires the leases with these ids.
    Expire(Command, Vec<i64>),
    /// Propose this command, and pass it to [`Member::checkpointed`] once it is applied.
    Checkpoint(Command),
    /// Nothing is due for this many milliseconds.
    Wait(u64),
}

/// The services' handle to a simulated member's state.
#[derive(Clone, Debug)]
pub struct Member {
    shared: Arc<SharedState>,
}

impl Member {
    /// Opens the state stored in `engine`. `clock` is this member's local time in milliseconds.
    pub fn open(
        engine: Engine,
        clock: Arc<AtomicU64>,
        #[cfg(feature = "planted-bugs")] plant: Option<chainfire_core::faulty::PlantedBug>,
    ) -> Result<(Box<dyn StateMachine>, Member), String> {
        begin_at_level(&engine).map_err(|error| error.to_string())?;
        let (machine, shared) =
            Machine::open(engine, Clock::Simulated(clock), RING_BYTES).map_err(|e| e.to_string())?;
        #[cfg(feature = "planted-bugs")]
        machine.plant(plant);
        Ok((Box::new(machine), Member { shared }))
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
        let hashed = hash_all(&self.shared.tables).map_err(|e| e.to_string())?;
        let store = self.shared.store();
        let mut digest = u64::from(hashed.hash);
        let mut mix = |number: u64| digest = (digest ^ number).wrapping_mul(0x0100_0000_01B3).rotate_left(17);
        mix(store.revision().cast_unsigned());
        mix(store.compacted().cast_unsigned());
        for (id, lease) in store.leases().iter() {
            mix(id.cast_unsigned());
            mix(lease.ttl_s.cast_unsigned());
            mix(lease.remaining_s.cast_unsigned());
            lease
                .keys
                .iter()
                .flat_map(|key| key.iter())
                .for_each(|byte| mix(u64::from(*byte)));
        }
        Ok(digest)
    }

    /// Returns the running hash of all entries up to `index`, if it is still retained.
    pub fn state_hash(&self, index: u64) -> Option<u64> {
        let stamp = self.shared.stamp(index)?;
        (stamp.index == index).then(|| stamp.digest.value())
    }

    /// Runs one step of reclaiming space after a compaction. Returns false if there was nothing to do.
    pub fn reclaim(&self) -> Result<bool, String> {
        self.shared.reclaimer.step().map_err(|e| e.to_string())
    }

    /// Reads a range from local state. For a linearizable read, the caller must pass a read barrier first.
    pub fn range(&self, message: pb::RangeRequest) -> Result<pb::RangeResponse, OpError> {
        let range = convert::range(message)?;
        check::range(&range)?;
        let outcome = self.shared.store().range(&range).map_err(refused)?;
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
        let outcome = self.shared.store().read_txn(&txn).map_err(refused)?;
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
    pub fn due(&self) -> LeaseStep {
        match self.shared.due() {
            LeaseAction::Expire(expire) => {
                let ids = expire.ids.clone();
                LeaseStep::Expire(Command::Expire(expire.into()), ids)
            }
            LeaseAction::Checkpoint(checkpoint) => LeaseStep::Checkpoint(decided(checkpoint)),
            LeaseAction::Wait(wait) => LeaseStep::Wait(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
        }
    }

    /// Reports that the proposal to expire these leases failed.
    pub fn not_expired(&self, ids: &[i64]) {
        self.shared.not_expired(ids);
    }

    /// Reports that a checkpoint command was applied.
    pub fn checkpointed(&self, command: &Command) {
        if let Command::Checkpoint(of, remaining_s) = command.clone() {
            self.shared.checkpointed(&checkpoint(of, remaining_s));
        }
    }

    /// Renews a lease. The caller must pass a read barrier first.
    ///
    /// [`OpError::NotLeader`] is also returned when the renewal must be retried after the next [`LeaseStep`].
    pub fn renew(&self, id: i64, info: LeaderInfo) -> Result<i64, OpError> {
        let answers = self.shared.renew(&[id], info)?;
        answers.first().copied().flatten().ok_or(OpError::NotLeader)
    }

    /// Returns a lease's remaining TTL. The caller must pass a read barrier first.
    pub fn remaining(&self, id: i64, info: LeaderInfo) -> Result<i64, OpError> {
        self.shared.remaining(id, info)
    }
}

/// Sets the cluster's feature level to this release's, as if every member had run it from the first log
/// entry.
fn begin_at_level(engine: &Engine) -> Result<(), StorageError> {
    let tables = Tables::open(engine.clone())?;
    if tables.members()?.level() >= LEVEL {
        return Ok(());
    }
    let (key, value) = members::level_pair(LEVEL);
    let mut batch = Batch::new();
    batch.put(&tables.members, key, value);
    Ok(tables.engine.write(batch)?)
}

fn refused(failure: Failure<StorageError>) -> OpError {
    match failure {
        Failure::Refused(error) => error,
        Failure::Storage(_) => OpError::Corrupt,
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

impl Source for Member {
    type Error = ReadError;

    fn compacted(&self) -> i64 {
        Member::compacted(self)
    }

    fn recent(&self, from: i64, until: i64) -> Option<Page> {
        self.shared.ring().page(from, until, PAGE)
    }

    fn stored(&self, from: i64, until: i64) -> Result<Option<Page>, ReadError> {
        if from < self.compacted() {
            return Ok(None);
        }
        let events = self
            .shared
            .tables
            .scan(Point { main: from, sub: 0 }, usize::MAX)?;
        let mut changes: Vec<(i64, Vec<Event>)> = Vec::new();
        for (at, event) in events {
            let same = changes.last().is_some_and(|(revision, _)| *revision == at.main);
            if !same && (at.main > until || changes.len() == PAGE) {
                break;
            }
            if !same {
                changes.push((at.main, Vec::new()));
            }
            if let Some((_, events)) = changes.last_mut() {
                events.push(event);
            }
        }
        let full = changes.len() == PAGE;
        let last = changes.last().map(|(revision, _)| *revision);
        Ok(Some(Page {
            changes: changes
                .into_iter()
                .map(|(revision, events)| Change {
                    revision,
                    events: events.into(),
                })
                .collect(),
            through: last.filter(|_| full).unwrap_or(until.max(from)),
        }))
    }

    fn before(&self, event: &Event) -> Result<Option<KeyValue>, ReadError> {
        Ok(previous(&self.shared, event)?)
    }
}
