//! Reconciles the records with the nodes after Chainfire was restored from a backup.
//!
//! The records go back to the time of the backup; guests, disks and their epochs do not. Every agent therefore reports its holdings
//! before each session (`holdings.proto`):
//!
//! ```text
//!   no record            --> orphan: holds its capacity and address --adopt--> a VM or volume of a project   (orphan.rs)
//!                                                                  '--delete-> removed by its node
//!   record behind node   --> the record catches up: epoch, generation, node                                  (catch_up.rs)
//!   node not heard yet   --> no address and no network number is given out                                   (barrier.rs)
//! ```

pub mod barrier;
pub mod catch_up;
pub mod orphan;
pub mod ports;
pub mod report;
pub mod spec;
