//! A FlareDB store: hosts replicas of many regions on one Raft log and one storage engine, and serves
//! kvproto's `Tikv` service.
//!
//! The crate does not decide where regions are placed (the placement driver does), and does not implement
//! transaction rules (`flaredb-core`) or consensus (`raft-host`).
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! 1. A write is acknowledged only after a majority has it on disk and this store has applied it.
//! 2. A region's metadata, data and applied index change in one engine batch, so they are consistent after a
//!    crash.
//! 3. Each request is checked against the region's metadata in the same state that it reads or changes,
//!    because boundaries can move while the request waits.
//! 4. Access to a region is authorized by the region's keyspace, and a request never reads or writes keys
//!    outside it.
//! 5. No two replicas on this store hold the same key.
//! 6. A leader's decision takes effect only in the state in which it was made (see `decide`).
//! 7. An error of the engine or the Raft log terminates the process.
//!
//! ```text
//!      .--> decide --.  (transactions)
//!      |             v
//!   Tikv service --> Store::read_view / Store::write --> raft-host --> RegionMachine --> engine
//!                                                         |
//!   Peer service <-- other stores <---- Outbox <----------'          heartbeat --> placement driver
//! ```

mod batch;
mod checksum;
mod collect;
mod config;
mod content;
mod convert;
mod decide;
mod disk_space;
mod early_commit;
mod fields;
mod groups;
#[cfg(test)]
mod guard_tests;
mod handover;
mod heartbeat;
mod identity;
mod live_locks;
mod load;
mod lock_cache;
mod lock_wait;
mod machine;
mod merge;
mod metrics;
mod mvcc;
mod outbox;
mod peers;
#[cfg(feature = "planted-bugs")]
mod planted;
mod raw;
mod rebuild;
mod record;
mod refused;
mod registry;
mod repair;
mod response_size;
mod rows;
mod rules;
mod service;
mod session;
#[cfg(feature = "planted-bugs")]
pub mod simulation;
mod snapshot;
mod split;
mod split_request;
mod start;
mod store;
mod sweep;
mod tables;
mod txn;
mod txn_apply;
mod txn_record;
mod txn_service;
mod version1;
mod waiters;

pub use config::{Config, FlareDb, Grant};
pub use start::{ServerError, run};
