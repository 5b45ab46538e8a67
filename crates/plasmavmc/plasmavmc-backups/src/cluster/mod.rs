//! Backups of the whole cluster, and PlasmaVMC's part of restoring one.
//!
//! ```text
//!   request or schedule --> run in the state record --> job with the same id
//!                                                         '--> Chainfire, keys, specs, databases, images, disks --> verify --> prune
//! ```
//!
//! They are taken here because the targets, images and disks are here. For Chainfire and FlareDB the runner uses its node's
//! operator certificates, as `hearth chainfire backup` and `hearth db backup` do. One run is active at a time.

pub mod api;
pub mod disks;
pub mod job;
pub mod node;
pub mod restore;
pub(crate) mod single_vm;
pub mod state;
pub mod take;

pub use state::{load, status};
