//! Client of FlareDB: kvproto's messages, a placement driver's calls, raw keys and values, what became of transactions, backups,
//! and the platform's metrics.
//!
//! What it does not know: what the values mean, how regions are replicated, who may touch which keyspace.
//!
//! Entry points: [`Pd::connect`], [`Raw::open`], [`Raw::kv`], [`Fates::new`], [`backup::save`], [`backup::Backup`],
//! [`import::Import`], [`metrics::course`], [`gateway::GatewayClient`]; the raw messages and stubs are in [`wire`].
//!
//! Invariants:
//! - every call ends by its deadline;
//! - a read is repeated, a write only when it certainly was not applied: one whose fate is not known ends in
//!   [`Error::Unknown`];
//! - a key outside the keyspace is never sent and never handed out.

pub mod backup;
mod batcher;
mod content;
mod erase;
mod error;
mod fate;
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
pub mod wire;

pub use content::{Content, Item};
pub use erase::Eraser;
pub use error::{Error, NamingError};
pub use fate::{Fate, Fates};
pub use flaredb_core::keys::{DEFAULT, IAM, KeyspaceId, METRICS, Mode, prefix_end};
pub use flaredb_core::tso::physical_ms;
pub use kv::Kv;
pub use pd::{Pd, Route};
pub use raw::{Pair, Raw, Swap};
pub use region::{from_wire, to_wire};
pub use split::Splitter;

/// Result of this crate's calls.
pub type Result<T> = std::result::Result<T, Error>;
