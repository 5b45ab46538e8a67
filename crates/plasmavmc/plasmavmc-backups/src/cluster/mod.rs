//! Backups of the whole cluster, and PlasmaVMC's part of restoring one.
//!
//! ```text
//!   request or schedule --> run in the state record --> job with the same id
//!                                                         '--> Chainfire, keys, specs, databases, images, disks --> verify --> prune
//! ```
//!
//! PlasmaVMC takes cluster backups because it owns the targets, images and disks. To read Chainfire and
//! FlareDB, the job uses its node's operator certificates, as `hearth chainfire backup` and `hearth db
//! backup` do. Only one run is active at a time.

pub mod api;
pub mod disks;
pub mod job;
pub(crate) mod manifest;
pub mod node;
pub(crate) mod permissions;
pub mod restore;
pub(crate) mod single_vm;
pub mod state;
pub mod take;

pub use state::{load, status};
