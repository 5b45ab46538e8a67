//! DNS listeners: UDP, TCP, DNS over TLS and DNS over HTTPS.

pub mod bind;
pub mod certificate;
pub mod datagram;
pub mod deferred;
pub mod doh;
pub(crate) mod queries;
pub mod rate_limit;
pub mod tcp;
pub mod udp;
