//! Integration tests that run the proxy in front of mock services, over real TLS on loopback.
#![expect(clippy::unwrap_used, reason = "test helpers")]

mod fixture;
mod forwarding;
mod sessions;
