//! FlareDB's rules, pure: keys and keyspaces, regions and their epochs, raw values, timestamps, transactions.
//!
//! What it deliberately does not know: Raft, engines, sockets, clocks, kvproto's messages. Time and randomness are
//! inputs; what is stored is reached through [`txn::Reader`] and comes back as [`txn::Change`]s.
//!
//! Entry points: [`keys`], [`codec`], [`region::Region`], [`region::layout`], [`merge`], [`raw`], [`tso::Oracle`], [`txn`].
//!
//! Invariants:
//! 1. Regions cover the key space exactly once, and no region lies in two keyspaces ([`region::layout`],
//!    [`region::Region::split`], [`merge`]).
//! 2. Every change of a region's borders raises its version, every change of its replicas its conf_ver.
//! 3. Timestamps strictly rise, whoever hands them out, as long as windows are kept before they are used
//!    ([`tso::Oracle`]).
//! 4. What a command does to a store depends on the store's content and on the command only: replicas apply it alike.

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
