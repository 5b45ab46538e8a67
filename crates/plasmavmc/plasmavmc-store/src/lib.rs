//! PlasmaVMC's data in Chainfire: keys, records, and the transactions that change them.
//!
//! This crate does not know about HTTP, permissions or connections to agents.
//!
//! Entry points: [`Store`], [`keys`], [`records`].
//!
//! Invariants: each change is one transaction, guarded by the revisions of the records that were read to
//! decide on it. When a transaction's outcome is unknown, the caller reads the records again.
//!
//! # Layers
//!
//! A module imports only from modules that follow it in this table.
//!
//! | layer | modules |
//! |---|---|
//! | work across resources | [`sweep`], [`project`], `dry_run`, [`failover`], [`recovery`] |
//! | what refers to VMs and volumes | [`trash`], [`backups`], [`jobs`], [`storage`], [`copy_checks`] |
//! | resources | [`vm`], [`volume`], `image`, [`node`], [`network`], [`quota`], [`operation`] |
//! | stored types that resources share | [`records`] |
//! | access to Chainfire | [`background`], [`db`], [`keys`], [`time`] |
//!
//! Each module adds its methods to [`Store`]. A method whose name ends in `_writes` commits nothing: it
//! returns one part of a transaction, so that several resources can change atomically. Such a transaction may
//! include parts from higher layers, as when the release of a VM creates its trash item.

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

pub mod background;
pub mod backup_integrity;
pub mod backups;
pub mod copy_checks;
pub mod db;
mod dry_run;
pub mod failover;
mod image;
pub mod jobs;
pub mod keys;
pub mod network;
pub mod node;
pub mod operation;
pub mod project;
pub mod quota;
pub mod records;
pub mod recovery;
pub mod storage;
pub mod sweep;
pub mod time;
pub mod trash;
pub mod vm;
pub mod volume;

pub use self::db::codec::{ABSENT_REVISION, Stored, decode, encode, revision_of};
pub use self::db::error::{StoreError, while_doing};
pub use self::db::store::{Store, retry};
pub use self::db::write_set::{WriteSet, unchanged};
