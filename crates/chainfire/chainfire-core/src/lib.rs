//! Chainfire's state machine: etcd v3's keys, revisions, transactions, leases and watch matching, as pure
//! functions.
//!
//! The crate deliberately does not depend on tokio, gRPC, Raft, files, the clock or randomness. Time, IDs and
//! the caller's identity ([`auth::Principal`]) are inputs. The values of past revisions are behind the
//! [`storage::RevisionStore`] trait.
//!
//! Entry points:
//! - [`Store::apply`] applies a committed [`Command`], and returns a [`Reply`] and the resulting [`Event`]s.
//! - [`Store::range`] reads keys.
//! - [`check`] validates a request before it is proposed.
//! - [`watch::Stream`] serves one client's watchers from the [`watch::EventRing`] and from storage.
//! - [`timers::LeaseTimers`] reports which leases have expired.
//!
//! Invariants:
//! 1. The same commands in the same order produce the same state, replies and events on every member.
//! 2. The revision starts at 1, and increases by exactly one for each command that changes a key and at no
//!    other time. A batch of expired leases counts as one command for each lease that had keys.
//! 3. Commands are atomic: everything that can fail is checked before the first change.
//! 4. Every error is a row of [`error::TABLE`], with etcd's code and text where etcd has the same error.

mod alarm;
pub mod auth;
pub mod check;
pub mod cost;
mod digest;
pub mod error;
#[cfg(feature = "planted-bugs")]
pub mod faulty;
mod index;
mod lease;
mod plan;
pub mod planted;
mod range;
pub mod reclaim;
mod request;
pub mod storage;
mod store;
pub mod timers;
mod txn;
mod types;
pub mod watch;

pub use alarm::{Alarm, AlarmKind, Alarms};
pub use digest::{Digest, Effect};
pub use error::{Code, OpError};
pub use index::{KeyIndex, Version};
pub use lease::{Lease, LeaseRef, Leases, MAX_LEASE_TTL_S, MIN_LEASE_TTL_S, SavedLease};
pub use plan::{Page, RangePlan};
pub use range::{Bounds, KeyRange};
pub use request::{
    AlarmChange, Command, Compare, CompareOp, CompareTarget, DeleteOutcome, DeleteRange, Op, OpReply, Put,
    PutOutcome, Range, RangeOutcome, Reply, SortOrder, SortTarget, Txn, TxnOutcome,
};
pub use store::{ApplyOutcome, SavedState, Store, StoreFailure};
pub use types::{Event, EventKind, EventRevision, KeyValue};
