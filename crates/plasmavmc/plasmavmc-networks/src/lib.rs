//! Handles API requests for private and bridged networks, security groups and external addresses.
//!
//! This crate does not know about HTTP routes or about how a node implements a network.
//!
//! Entry points: one module per resource.
//!
//! Invariants: a network or security group that a VM uses cannot be deleted.

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

pub mod bridge;
mod bridge_grants;
pub mod edge;
pub mod network;
pub mod network_deferred;
pub mod network_ipv6;
pub mod network_update;
pub mod overlay;
pub mod security;
pub mod security_deferred;
pub mod trace;
