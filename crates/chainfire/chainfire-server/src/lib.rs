//! The Chainfire server: etcd's v3 services over one Raft group.
//!
//! This crate starts a member and adds administration, locks, elections, backups and the offline tools. It does not
//! replicate or serve keys, watches and leases; `chainfire-member` does.
//!
//! Entry points: [`Config`], [`run`]; [`standalone`] in place of etcd; [`offline`] for operations on stopped members.
//!
//! Invariants:
//! - Every call checks the caller's permissions first.
//! - Key reads and writes never run through this crate, because the `release` profile leaves it unoptimised.

mod backups;
mod grpc;
pub mod offline;
#[cfg(test)]
mod power_cut_tests;
mod probes;
pub mod standalone;
mod start;

pub use chainfire_member::{
    auth::TokenConfigError,
    config::{Chainfire, ChainfireConfigError, CompactionMode, Config, InitialState, Member},
    error::ServerError,
    reserve::{release_for_node_start, release_for_pid_file},
};
pub use start::{check, run, run_on};
