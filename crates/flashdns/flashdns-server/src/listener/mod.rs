//! DNS listeners: UDP, TCP, DNS over TLS and DNS over HTTPS.

pub(crate) mod certificate;
pub(crate) mod deferred;
pub(crate) mod doh;
pub(crate) mod queries;
pub(crate) mod tcp;
pub(crate) mod udp;
