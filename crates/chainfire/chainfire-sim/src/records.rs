//! What the simulated clients record during a run, and the checkers read afterwards.
//!
//! Times are microseconds of true time: the simulator's own clock, from which the members' clocks drift.

use std::collections::BTreeSet;

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{OpError, watch::Response};
use chainfire_member::simulation::CommandResponse;

use crate::ops::ClientRequest;

/// The log index recorded for an operation that is not known to have a log entry.
pub(crate) const NOT_APPLIED: u64 = 0;

/// All records of a finished run.
pub(crate) struct RunHistory<'a> {
    pub(crate) operations: &'a [Record],
    /// Encoded commands that were reported to a client as dropped.
    pub(crate) dropped: &'a BTreeSet<Bytes>,
    pub(crate) watchers: &'a [Watcher],
    pub(crate) leases: &'a [Lease],
    /// The time and node of every change of leader.
    pub(crate) leaders: &'a [(u64, u64)],
    /// When new leaders started their lease timers.
    pub(crate) timer_starts: &'a [u64],
    /// When the simulator ended the faults.
    pub(crate) healed_at: u64,
}

/// The result of an operation, as the client observed it.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Wrote(CommandResponse),
    Range(pb::RangeResponse),
    ReadTxn(pb::TxnResponse),
    Refused(OpError),
    /// The operation was rejected before it was committed, and will never be applied.
    Dropped,
    /// The operation may or may not have been applied.
    Unknown,
}

/// A finished operation in the history. Times are microseconds of true time.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) client: u32,
    pub(crate) node: u64,
    /// Identifies the node's process. It changes when the node restarts.
    pub(crate) generation: u64,
    pub(crate) request: ClientRequest,
    pub(crate) called_at: u64,
    pub(crate) returned_at: u64,
    pub(crate) outcome: Outcome,
    /// The operation's log index if it was applied, successfully or not. Otherwise [`NOT_APPLIED`].
    pub(crate) log_index: u64,
}

/// Returns the revision in the response's header, if the outcome has a response.
pub(crate) fn revision_of(outcome: &Outcome) -> Option<i64> {
    let header = match outcome {
        Outcome::Wrote(CommandResponse::Done(revision)) => return Some(*revision),
        Outcome::Wrote(CommandResponse::Put(reply)) => &reply.header,
        Outcome::Wrote(CommandResponse::Delete(reply)) => &reply.header,
        Outcome::Wrote(CommandResponse::Txn(reply)) => &reply.header,
        Outcome::Wrote(CommandResponse::Granted(reply)) => &reply.header,
        Outcome::Range(reply) => &reply.header,
        Outcome::ReadTxn(reply) => &reply.header,
        Outcome::Refused(_) | Outcome::Dropped | Outcome::Unknown => return None,
    };
    header.as_ref().map(|header| header.revision)
}

/// One grant of a lease, from its owner's point of view. An id can be granted again after a revocation.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) id: i64,
    pub(crate) ttl_s: i64,
    pub(crate) grant_called_at: u64,
    pub(crate) grant_acknowledged_at: u64,
    pub(crate) renewals: Vec<Renewal>,
    /// Time between renewals: either a third of the TTL, or a random value up to 90 % of it.
    pub(crate) renewal_interval: u64,
    /// The owner has stopped renewing the lease, or has learned that it no longer exists.
    pub(crate) is_abandoned: bool,
    pub(crate) revoked: bool,
}

/// One renewal of a lease.
#[derive(Debug)]
pub(crate) struct Renewal {
    pub(crate) called_at: u64,
    /// When the owner received the confirmation, if it did.
    pub(crate) acknowledged_at: Option<u64>,
}

/// The keys and options of a watch, which stay the same across reconnections.
#[derive(Clone, Debug)]
pub(crate) struct WatchSpec {
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    pub(crate) no_put: bool,
    pub(crate) no_delete: bool,
    pub(crate) prev_kv: bool,
    pub(crate) fragment: bool,
    pub(crate) progress_notify: bool,
}

/// A watcher on one connection, with every response that it received.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) spec: WatchSpec,
    pub(crate) node: u64,
    /// The number of the connection.
    pub(crate) session: u64,
    /// The requested start revision, or 0 to receive only new events.
    pub(crate) start_revision: i64,
    /// Each response with its arrival time, including creation, progress and cancellation responses.
    pub(crate) responses: Vec<(u64, Response)>,
    /// Whether the watcher was still open at the end of the run.
    pub(crate) open: bool,
}
