//! What tests need from their environment: free ports, waiting, the test level, a way to report a skip, an S3 server, and power cuts.
//!
//! It does not know any service, and only tests and benchmarks depend on it.
//!
//! Entry points: [`wait::until`], [`free_port`], [`keep_port`], [`size`], [`seed`], [`requires_full`], [`skip`], [`unsupported`], [`S3Server`],
//! [`run_in_guest`], [`power_cut::begin`], [`is_support_crate`].
//!
//! Invariants:
//! - no two port leases at one time are of the same port, and a lease leaves nothing behind;
//! - `HEARTH_TEST_LEVEL` is the only variable that changes how much a test does.

mod guest;
mod level;
mod ports;
pub mod power_cut;
mod s3;
mod support;
pub mod wait;

pub use guest::{is_in_guest, run_in_guest};
pub use level::{Level, is_full, requires_full, seed, size, skip, unsupported};
pub use ports::{PortLease, free_port, keep_port};
pub use s3::S3Server;
pub use support::{is_support_crate, is_support_file};
