//! Import and export of etcd snapshots. A snapshot is a bbolt file followed by its SHA-256.
//!
//! ```text
//!   FILE ──bolt_reader──> snapshot (checks) ──> import ──> a member's tables
//!   a member's records ──> export ──bolt_writer──> FILE, or the Snapshot stream of a standalone member
//! ```
//! The buckets and records (`schema`) are the same in etcd 3.4 to 3.7.

mod bolt;
mod bolt_reader;
mod bolt_writer;
mod export;
mod import;
mod schema;
mod snapshot;
mod stopped;
mod wal;

pub(crate) use export::Export;
pub use export::export;
pub(super) use import::import;
pub(super) use snapshot::{check, content_digest, is_snapshot};
pub(crate) use stopped::stopped_cluster;
pub(crate) use wal::{RestoredCluster, restored_cluster};
