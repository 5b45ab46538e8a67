//! The harness of every service's integration tests: a CA, a Chainfire, and servers as child processes.
//!
//! It does not know any service but Chainfire. A service's fixture adds its own configuration and clients.
//!
//! Entry points:
//! - [`Pki`] issues certificates and writes the header of a configuration file;
//! - [`Chainfire`] is one member in the test's process, the cheapest store;
//! - [`Members`] are Chainfire processes, for tests that kill them;
//! - [`Server`] is a process in any role, and [`child`] is what it runs.
//!
//! Invariants: everything listens on loopback only, and is stopped and deleted when it is dropped.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "test support: a panic is the report of a failure"
)]

mod chainfire;
pub mod child;
mod members;
mod pki;
mod server;

pub use chainfire::Chainfire;
pub use members::{Member, Members, leader};
pub use pki::Pki;
pub use server::Server;

/// The trust domain of [`Chainfire`], which is also that of `iam_client::testing`.
pub const DOMAIN: &str = "hearth.test";

/// A loopback address whose port is reserved until the test's process ends.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", test_env::keep_port().unwrap())
}
