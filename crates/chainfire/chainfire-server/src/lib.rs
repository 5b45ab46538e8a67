//! A Chainfire member: etcd's v3 services over one Raft group.
//!
//! It does not know Aegis or any other service (their permissions are an access table of certificate identities,
//! `auth/table.rs`), the consensus algorithm (`raft-host`), files (`kv-engine` and `raft-host`), or what keys mean.
//! `chainfire-core` defines what a command does; this crate replicates, stores and serves it.
//!
//! Entry points: [`Config`], [`run`]; [`standalone`] in place of etcd; [`offline`] for operations on stopped members.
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

mod auth;
mod backups;
mod compaction;
mod config;
mod continuations;
mod dashboards;
mod error;
mod gateway;
mod grpc;
mod incarnation;
mod leaderless;
mod lease;
mod members;
mod metrics;
mod node;
pub mod offline;
mod peer;
mod probes;
mod process;
mod quota;
mod reserve;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
pub mod standalone;
mod start;
mod state;
mod status;
mod version;
mod watch;

pub use auth::TokenConfigProblem;
pub use config::{Chainfire, CompactionMode, Config, ConfigProblem, InitialState, Member};
pub use error::ServerError;
pub use reserve::{release_for_node_start, release_for_pid_file};
pub use start::{check, run, run_on};
