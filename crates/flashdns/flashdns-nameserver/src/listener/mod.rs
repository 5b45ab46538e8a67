//! DNS listeners: UDP, TCP, DNS over TLS and DNS over HTTPS.

pub mod backlog;
pub mod bind;
pub mod certificate;
mod coalescer;
pub mod datagram;
mod datagram_handler;
pub mod deferred;
pub mod doh;
pub(crate) mod queries;
pub mod rate_limit;
mod shedding;
pub mod signing;
pub mod signing_queue;
pub mod tcp;
pub mod udp;
pub mod xdp;
