//! FlareDB's core logic, free of I/O: keys and keyspaces, regions and their epochs, raw values, timestamps
//! and transactions.
//!
//! The crate does not know about Raft, storage engines, sockets, clocks or kvproto messages. Time and
//! randomness are inputs. Stored data is read through [`txn::Reader`], and writes are returned as
//! [`txn::Change`]s.
//!
//! Entry points: [`keys`], [`codec`], [`region::Region`], [`region::initial_layout`], [`merge`], [`raw`],
//! [`tso::Oracle`], [`txn`].
//!
//! Invariants:
//! 1. Regions cover the key space without gaps or overlaps, and no region spans two keyspaces
//!    ([`region::initial_layout`], [`region::Region::split`], [`merge`]).
//! 2. Every change of a region's boundaries increments its `version`, and every change of its replicas
//!    increments its `conf_ver`.
//! 3. Timestamps increase strictly, even across leader changes, provided that each window is persisted before
//!    it is used ([`tso::Oracle`]).
//! 4. The effect of a command depends only on the command and the store's content, so all replicas apply it
//!    identically.

pub mod access;
pub mod codec;
pub mod deadlock;
pub mod keys;
pub mod map;
pub mod merge;
pub mod quota;
pub mod raw;
pub mod region;
pub mod safepoint;
pub mod schedule;
pub mod tso;
pub mod txn;

#[cfg(test)]
mod guard_tests;
