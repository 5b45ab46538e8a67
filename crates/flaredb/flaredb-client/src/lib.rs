//! Client library for FlareDB. It covers kvproto's messages, placement driver calls, raw key-value access,
//! transaction status resolution, backups and the platform's metrics.
//!
//! The crate does not know what the values mean, how regions are replicated, or who may access which
//! keyspace.
//!
//! Entry points: [`Pd::connect`], [`Raw::open`], [`Raw::kv`], [`LockResolver::new`], [`backup::save`],
//! [`backup::Backup`], [`import::Import`], [`metrics::read_samples`], [`gateway::GatewayClient`]. The
//! generated messages and stubs are in [`wire`].
//!
//! Invariants:
//! - Every call ends by its deadline.
//! - Reads are retried. A write is retried only if it certainly was not applied; a write with an unknown
//!   outcome fails with [`Error::Unknown`].
//! - A key outside the keyspace is never sent or returned.

pub mod backup;
mod batcher;
mod content;
mod deprecated;
mod erase;
mod error;
pub mod gateway;
pub mod import;
mod kv;
pub mod metrics;
mod pd;
mod raw;
pub mod recovery;
mod region;
mod remote;
mod router;
mod split;
pub mod summary;
mod txn_status;
pub mod wire;

pub use content::{Item, KeyspaceCursor};
pub use erase::Eraser;
pub use error::{Error, NamingError};
pub use flaredb_core::keys::{DEFAULT, IAM, KeyspaceId, METRICS, Mode, prefix_end};
pub use flaredb_core::tso::physical_ms;
pub use kv::Kv;
pub use pd::{Pd, Route};
pub use raw::{CasOutcome, Pair, Raw};
pub use region::{from_wire, to_wire};
pub use split::Splitter;
pub use txn_status::{LockResolver, TxnStatus};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use deprecated::{Content, Fate, Fates, Swap};

/// Result of this crate's calls.
pub type Result<T> = std::result::Result<T, Error>;
