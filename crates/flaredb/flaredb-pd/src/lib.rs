//! FlareDB's placement driver (PD). It issues timestamps and IDs, and tracks regions, stores and keyspaces.
//!
//! It does not know the values of keys, how a store executes its operators, or Raft: its own state and its
//! leader election are in Chainfire.
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! 1. Every write of cluster state to Chainfire is conditional on this process's leadership, so a deposed
//!    leader changes nothing.
//! 2. A timestamp is issued only within a window that is persisted in Chainfire, and only while the lease is
//!    certainly held. The lease is timed on the monotonic clock, from when its last renewal was sent.
//! 3. One task owns the state (`state_owner.rs`). It persists a change before readers can see it.
//!
//! Keys in Chainfire:
//!
//! ```text
//!   /flaredb/v1/leader           the election; the value is the leader's name and address
//!   /flaredb/v1/members/ADDRESS  name and address of each running placement driver, under its lease
//!   /flaredb/v1/cluster          the cluster ID, and whether the initial regions exist
//!   /flaredb/v1/tso              all issued timestamps are before this millisecond
//!   /flaredb/v1/ids              all issued IDs are below this number
//!   /flaredb/v1/gc               the GC safe point common to all keyspaces
//!   /flaredb/v1/gckeyspaces/ID   the safe point of one keyspace, if it is later
//!   /flaredb/v1/barriers/...     service safe points, which hold back garbage collection
//!   /flaredb/v1/databases/ID     a tenant database: name, access and quotas
//!   /flaredb/v1/restore          the Chainfire cluster in which these records were written (`restore.rs`)
//!   /flaredb/v1/stores/ID        a store: name, disk and address
//!   /flaredb/v1/regions/ID       a region, as its leader last reported it
//!   /flaredb/v1/requests/...     the gateway's idempotency records; the placement driver never reads them
//! ```

mod cluster;
mod config;
mod databases;
mod drain;
mod etcd;
mod event;
mod finalization;
mod gc;
mod gc_state;
mod health;
mod http;
mod http_api;
mod leader;
mod lookup;
mod lost_stores;
mod members;
mod orphans;
mod pd;
mod placement;
mod plan;
mod restore;
mod retire;
mod start;
mod state_owner;
mod storage;
mod stores;
mod term;
mod version1;

pub use config::{Config, Grant, Pd};
pub use start::{ServerError, run};
