//! The optimised part of `chainfire-server`: a member's state, Raft group, and KV, Watch and Lease services.
//!
//! It does not know Aegis or any other service (their permissions are an access table of certificate identities,
//! `auth/table.rs`), the consensus algorithm (`raft-host`), files (`kv-engine` and `raft-host`), or what keys mean.
//! `chainfire-core` defines what a command does; this crate replicates, stores and serves it.
//!
//! Entry points: [`start::start`], [`node::Node`].
//!
//! Invariants:
//! 1. the applied index is stored in the same batch as the effects, so a replay applies every entry exactly once;
//! 2. a linearizable read waits for a barrier on the member that serves it; lease renewals share one on the leader;
//! 3. nothing waits for a watcher: the hub wakes the affected streams, and each has its own task and a bounded queue;
//! 4. every call checks the caller's permissions on every range it names before anything else; permissions from etcd's
//!    users and roles are checked again by the state machine, at the write's position in the log.
//!
//! ```text
//!  clients ──> grpc, watch, lease ──> Node ──propose/read_index──> raft-host ──> state::Machine ──> kv-engine
//!                    │                 ^                               │               │
//!                    └── reads: SharedState (index, ring, engine) <────┼───────────────┘
//!  members <────────────────── peer (mTLS, Raft messages) ─────────────┘
//! ```

#![expect(
    missing_docs,
    missing_debug_implementations,
    reason = "public only for chainfire-server"
)]

pub mod activity;
pub mod auth;
mod compaction;
pub mod config;
mod continuations;
mod dashboards;
pub mod disk_space;
pub mod error;
pub mod gateway;
mod grpc;
pub mod incarnation;
pub mod leaderless;
mod lease;
pub mod listen;
pub mod members;
mod metrics;
pub mod node;
pub mod peer;
pub mod process;
mod quota;
pub mod reserve;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
pub mod start;
pub mod state;
pub mod status;
pub mod tuning;
pub mod version;
mod watch;
