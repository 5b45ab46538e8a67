//! Reconciles the records with the nodes after Chainfire was restored from a backup.
//!
//! A restore rolls the records back to the time of the backup, but not the guests, disks and their epochs.
//! Every agent therefore reports the VMs and volumes that it holds before each session (`holdings.proto`).
//! There are three cases:
//!
//! - A VM or volume has no record. It becomes an orphan, which keeps its capacity and address until it is
//!   adopted into a project or deleted from its node ([`orphan`]).
//! - A record is older than the node's state. Its epoch, generation and node are brought up to date
//!   ([`catch_up`]).
//! - A node has not reported yet. No addresses or network numbers are allocated until it does ([`barrier`]).

pub mod barrier;
mod catch_up;
pub mod orphan;
pub mod ports;
mod report;
pub mod spec;
