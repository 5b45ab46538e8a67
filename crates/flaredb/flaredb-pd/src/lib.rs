//! FlareDB's placement driver: timestamps, the region map, stores, numbers, keyspaces.
//!
//! What it deliberately does not know: keys' values, Raft (its own state is in Chainfire, and so is its election), how
//! a store carries out what it is told.
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! 1. Every write to Chainfire is guarded by this process's leadership: one that was replaced changes nothing.
//! 2. A timestamp is given out only within a window that is kept in Chainfire, and only while the lease is certainly
//!    held: by the monotonic clock, from the sending of its last renewal.
//! 3. One task owns the state (`leader.rs`); what it tells readers of is kept already.
//!
//! ```text
//!   /flaredb/v1/leader          election, value: name and address
//!   /flaredb/v1/members/ADDRESS the same for every running placement driver, under its lease
//!   /flaredb/v1/cluster         number of the cluster, whether the first regions are laid out
//!   /flaredb/v1/tso             no timestamp at or behind this millisecond was given out
//!   /flaredb/v1/ids             no number at or above this was given out
//!   /flaredb/v1/gc              the safe point of all keyspaces
//!   /flaredb/v1/gckeyspaces/ID  that of one, where it is later
//!   /flaredb/v1/barriers/...    what services keep from being collected
//!   /flaredb/v1/databases/ID    a tenant's database: name, who reaches it, what it may use
//!   /flaredb/v1/restore         the Chainfire cluster that all this was written in (`restore.rs`)
//!   /flaredb/v1/stores/ID       a store: name, disk, address
//!   /flaredb/v1/regions/ID      a region, as its leader reported it last
//!   /flaredb/v1/requests/...    the gateway's idempotency records; the placement driver never reads them
//! ```

mod cluster;
mod config;
mod databases;
mod drain;
mod etcd;
mod gc;
mod gc_state;
mod health;
mod http;
mod http_api;
mod keep;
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
mod version1;

pub use config::{Config, Grant, Pd};
pub use start::{ServerError, run};
