//! Client for Chainfire, or for any other server that implements etcd's v3 API.
//!
//! This crate does not know what the keys mean, who the caller is beyond its certificate, or how Chainfire
//! works internally. Other services talk to Chainfire only through this crate.
//!
//! Entry points: [`Client::connect`], then [`Client::get`], [`Client::list`], [`Client::put`],
//! [`Client::txn`], [`Client::watch`], [`Client::lease_grant`] and [`Client::election`]. The raw messages are
//! in [`wire`]. Built on these are [`Table`] (typed records), [`Retry`] (compare-and-swap loops),
//! [`ListWatch`] and [`WatchCache`].
//!
//! Invariants:
//! - Every call returns by its deadline.
//! - A failed read is retried on another endpoint. A write is retried only if it is known not to have been
//!   applied; if it may have been, the call returns [`Error::UnknownOutcome`].
//! - A [`Watcher`] yields every event exactly once and in order, even across reconnects, or yields
//!   [`WatchUpdate::Compacted`].

mod cluster;
mod config;
mod conn;
mod deprecated;
mod election;
mod error;
mod kv;
mod leaders;
mod lease;
mod list_watch;
mod login;
mod maintenance;
mod overlay;
mod reserve;
mod retry;
mod table;
mod txn;
mod watch;
pub mod wire;

pub use cluster::{Member, MemberStatus};
pub use config::ClientConfig;
pub use conn::Client;
pub use election::{Election, Leadership};
pub use error::Error;
pub use kv::{
    DeleteOutcome, GetOutcome, KeyValue, Listing, MAX_LIST_RESTARTS, PAGE_KEYS, PutOutcome, prefix_end,
};
pub use leaders::LeaderProbeResult;
pub use lease::{KeepAlive, Lease, LeaseState};
pub use list_watch::{ListWatch, ListWatchUpdate, WatchCache};
pub use maintenance::{Alarm, SnapshotChunks, StateHash};
pub use reserve::{OUTSIDE_RESERVE_KEY, with_reserve};
pub use retry::{ContendedError, Retry};
pub use table::{Stored, Table, TableError, Update};
pub use txn::{Compare, CompareTarget, Op, OpOutcome, Txn, TxnOutcome};
pub use watch::{WatchEvent, WatchOptions, WatchUpdate, Watcher};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use deprecated::{LeaderAnswer, SnapshotPieces};

/// Result of this crate's calls.
pub type Result<T> = std::result::Result<T, Error>;
