//! The part of `chainfire-server` that is compiled with optimizations: a member's state, its Raft group, and
//! the KV, Watch and Lease services.
//!
//! `chainfire-core` defines what a command does; this crate replicates, stores and serves it. It does not
//! implement consensus (`raft-host`) or file formats (`kv-engine` and `raft-host`), and does not interpret
//! keys. It has no knowledge of Aegis or other services, whose permissions are a table of certificate
//! identities in `auth/table.rs`.
//!
//! Entry points: [`start::start`], [`node::Node`].
//!
//! Invariants:
//! 1. The applied index is stored in the same batch as the effects, so a replay applies every entry exactly
//!    once.
//! 2. A linearizable read waits for a read barrier on the member that serves it. Lease renewals share one
//!    barrier on the leader.
//! 3. Nothing waits for a watcher. The watch hub wakes the affected streams, and each stream has its own task
//!    and a bounded queue.
//! 4. Every call first checks the caller's permissions on every range that it names. The state machine checks
//!    the permissions of etcd users and roles again, at the write's position in the log.
//!
//! ```text
//!  clients ──> grpc, watch, lease ──> Node ──propose/read_index──> raft-host ──> state::Machine ──> kv-engine
//!                    │                 ^                               │               │
//!                    └── reads: SharedState (index, ring, engine) <────┼───────────────┘
//!  members <────────────────── peer (mTLS, Raft messages) ─────────────┘
//! ```

#![expect(missing_debug_implementations, reason = "public only for chainfire-server")]

pub mod activity;
pub mod auth;
mod compaction;
pub mod config;
mod continuations;
pub mod data_dir;
pub mod disk_space;
pub mod error;
mod etcd_metrics;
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
mod proposal_metrics;
mod quota;
pub mod reserve;
mod scrub;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
pub mod start;
pub mod state;
pub mod status;
pub mod tuning;
pub mod version;
mod watch;
