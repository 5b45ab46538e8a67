//! The peer protocol between members: Raft transport, forwarded requests and the consistency check.

pub(crate) mod consistency;
pub mod dialer;
pub(crate) mod outbox;
pub(crate) mod round_trip;
pub(crate) mod service;
pub(crate) mod traffic;
pub mod wire;
