//! Client library for Kindling, the service that installs machines and joins them to a cluster. It holds the
//! wire types of the REST API, the join token format, the signed manifest of installation files, and a typed
//! client.
//!
//! It does not decide who may join, and does not know how tokens are stored or what a machine does with its
//! certificates.
//!
//! Entry points:
//! - [`KindlingClient`], and the wire types in [`types`]
//! - [`Token`] and [`fetch_ca_certificate()`], with which a new machine establishes trust in the cluster
//! - [`metal`] and [`manifest`] for installing bare-metal machines
//! - [`rollout`] for upgrades and OS updates, and [`release`] and [`os`] for single machines
//! - [`cluster`] for compute-only nodes
//!
//! Invariants:
//! - A join token is sent only to a server whose certificate was issued by the CA that the token pins by
//!   hash.
//! - Wire types change only by gaining optional fields.

mod authority;
pub mod bmc;
pub mod cluster;
mod deprecated;
pub mod manifest;
pub mod metal;
pub mod os;
pub mod reachability;
pub mod release;
pub mod renewal;
mod rest;
pub mod rollout;
mod token;
mod tolerance;
pub mod types;

pub use authority::{fetch_ca_certificate, pinned_der};
pub use rest::KindlingClient;
pub use token::{Token, TokenError};
pub use tolerance::TOLERANCE;

#[expect(deprecated, reason = "former names stay at their paths")]
pub use deprecated::{authority, pinned};
