//! The harness of every service's integration tests: a CA, a Chainfire, and servers as child processes.
//!
//! This crate does not know about any service except Chainfire. Each service's fixture adds its own
//! configuration and clients.
//!
//! Entry points:
//! - [`Pki`] issues certificates and writes the header of a configuration file;
//! - [`Chainfire`] runs a single member inside the test process, which is the cheapest option;
//! - [`Members`] are Chainfire processes, for tests that kill them;
//! - [`Server`] is a child process in any role, and [`child`] is the code that runs in it.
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

/// Returns a loopback address whose port stays reserved until the test process exits.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", test_env::reserve_port().unwrap())
}
