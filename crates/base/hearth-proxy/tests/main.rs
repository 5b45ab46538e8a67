//! The proxy in front of small stand-in services, over real TLS on loopback.
#![expect(clippy::unwrap_used, reason = "test helpers")]

mod fixture;
mod forwarding;
mod sessions;
