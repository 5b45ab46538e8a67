//! What tests need from their environment: free ports, the test level, and a way to report a skip.
//!
//! It does not know any service, and only tests and benchmarks depend on it.
//!
//! Entry points: [`free_port`], [`keep_port`], [`size`], [`requires_full`], [`skip`], [`unsupported`].
//!
//! Invariants:
//! - no two port leases at one time are of the same port, and a lease leaves nothing behind;
//! - `HEARTH_TEST_LEVEL` is the only variable that changes how much a test does.

mod level;
mod ports;

pub use level::{Level, requires_full, size, skip, unsupported};
pub use ports::{PortLease, free_port, keep_port};
