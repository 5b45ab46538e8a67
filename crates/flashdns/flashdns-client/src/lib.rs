//! What others need to talk to FlashDNS: wire types of its REST interface and a typed client of it.
//!
//! It does not know what a record means, how zones are stored or answered, nor where a token comes from.
//!
//! Entry points: [`DnsClient`]; [`types`], [`zones`], [`records`], [`keys`], [`dnssec`], [`import`].
//!
//! Invariants: wire types only ever gain optional fields.

pub mod dnssec;
pub mod import;
pub mod keys;
pub mod records;
mod rest;
mod tolerance;
pub mod types;
pub mod zones;

pub use rest::DnsClient;
pub use tolerance::TOLERANCE;

/// A zone as one segment of a path. URLs drop the segment `.`, so the root is spelled as in PowerDNS's API.
fn zone_segment(zone: &str) -> String {
    hearth_service::rest::segment(if zone == "." { "=2E" } else { zone })
}
