//! A FlareDB store: replicas of many regions over one Raft log and one engine, behind kvproto's `Tikv` service.
//!
//! What it deliberately does not know: where regions should lie (the placement driver says), what a transaction's
//! rules are (`flaredb-core`), how consensus works (`raft-host`).
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! 1. A write is acknowledged when it is applied here, after a majority has it on disk.
//! 2. A region's description, its data and its applied index change in one engine batch: after a crash they agree.
//! 3. Every request is judged by the region's description in the very state that it reads or changes, not by an
//!    earlier look: borders may move while it waits.
//! 4. Who may touch a region is decided by the keyspace that the region lies in; no key outside it is read or written.
//! 5. No two replicas of this store hold the same key.
//! 6. An error of the engine or the log ends the process.
//!
//! ```text
//!   Tikv service --> Store::reading / Store::write --> raft-host --> Machine (one a region) --> engine
//!                                                         |
//!   Peer service <-- other stores <---- Outbox <----------'          heartbeat --> placement driver
//! ```

mod batch;
mod checksum;
mod collect;
mod config;
mod content;
mod convert;
mod disk_space;
mod early_commit;
mod fields;
mod groups;
#[cfg(test)]
mod guard_tests;
mod handover;
mod heartbeat;
mod identity;
mod load;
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
mod response_size;
mod rules;
mod service;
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
