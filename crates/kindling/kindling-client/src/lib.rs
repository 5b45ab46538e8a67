//! What others need to talk to Kindling: the wire types of its REST interface, tokens as people carry them from one
//! machine to the next, the signed list of what machines are installed from, and a typed client.
//!
//! It does not know who may join, how tokens are kept, nor what a machine does once it has its certificates.
//!
//! Entry points: [`Token`]; [`authority()`], with which a machine that knows nobody begins; [`KindlingClient`]; [`types`];
//! [`metal`] for machines that have no system yet; [`manifest`]; [`release`] for upgrades; [`cluster`] for compute-only nodes.
//!
//! Invariants: a token goes only to a server that the cluster's authority vouches for, and the authority is the one whose
//! hash the token names; wire types only ever gain optional fields.

mod authority;
pub mod bmc;
pub mod cluster;
pub mod manifest;
pub mod metal;
pub mod os;
pub mod release;
pub mod renewal;
mod rest;
mod token;
mod tolerance;
pub mod types;

pub use authority::{authority, pinned};
pub use rest::KindlingClient;
pub use token::{Token, TokenError};
pub use tolerance::TOLERANCE;
