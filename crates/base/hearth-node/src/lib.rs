//! Derives a node's processes and their configuration from one file: the node spec, `DATA/conf/node.toml`.
//!
//! ```text
//! NodeSpec + role table -> processes -> derived settings -> [overrides] of the spec -> edits in conf/NAME.toml
//! ```
//!
//! This crate does not know the servers' configuration types. It produces TOML tables, and `hearthd` checks
//! them against those types. It starts no process and opens no connection.
//!
//! Entry points: [`NodeSpec`], [`roles::ROLES`], [`Layout::load`], [`Layout::processes`], [`Layout::config`],
//! [`Layout::sync`], [`SpecFile`].
//!
//! Invariants:
//! - only [`Layout::sync`], [`Layout::save_spec`], [`Layout::save_address`], [`Layout::drop_edits`],
//!   [`stored`], [`damage`] and [`pki`] write files;
//! - an operator's edit in `conf/` is never lost;
//! - the files that release 0.1.0 reads get no key or role that it does not know, so the node still starts
//!   after a rollback.

mod address;
mod cluster_file;
pub mod damage;
mod document;
mod error;
mod layout;
mod load;
mod merge;
pub mod pki;
pub mod plan;
pub mod roles;
mod settings;
mod spec;
mod spec_file;
pub mod stored;
mod sync;

pub use error::NodeError;
pub use layout::{Layout, Process};
pub use roles::{Role, RoleSet};
pub use settings::{Setting, Source};
pub use spec::{MAX_LOCAL_NODES, Networks, NodeSpec, Peer, Public};
pub use spec_file::SpecFile;
