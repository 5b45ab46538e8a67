//! DNS listeners: UDP, TCP, DNS over TLS and DNS over HTTPS.

pub mod certificate;
pub mod deferred;
pub mod doh;
pub(crate) mod queries;
pub mod tcp;
pub mod udp;
