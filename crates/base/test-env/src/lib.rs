//! Test environment helpers: free ports, polling, the test level, skip reporting, an S3 server and power-cut
//! checks.
//!
//! This crate does not know about any service, and only tests and benchmarks depend on it.
//!
//! Entry points: [`wait::until`], [`free_port`], [`reserve_port`], [`size`], [`seed`], [`requires_full`],
//! [`skip`], [`unsupported`], [`S3Server`], [`run_in_guest`], [`power_cut::begin`], [`is_support_crate`],
//! [`store_files::StoreFile`].
//!
//! Invariants:
//! - a port is never leased twice at the same time, and a lease leaves no files behind;
//! - `HEARTH_TEST_LEVEL` is the only variable that changes how much a test does.

mod guest;
mod level;
mod ports;
pub mod power_cut;
mod s3;
pub mod store_files;
mod support;
pub mod wait;

pub use guest::{is_in_guest, run_in_guest};
pub use level::{Level, is_full, requires_full, seed, size, skip, unsupported};
pub use ports::{PortLease, free_port, reserve_port};
pub use s3::S3Server;
pub use support::{is_support_crate, is_support_file};
