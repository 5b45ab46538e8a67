//! The wire types of FlashDNS's REST API, and a typed client for it.
//!
//! This crate does not interpret records, store or serve zones, or obtain tokens.
//!
//! Entry points: [`DnsClient`]; [`types`], [`zones`], [`records`], [`keys`], [`dnssec`], [`import`],
//! [`migration`].
//!
//! Invariants: wire types only ever gain optional fields.

mod deprecated;
pub mod dnssec;
pub mod import;
pub mod keys;
pub mod migration;
pub mod records;
mod rest;
mod tolerance;
pub mod types;
pub mod zones;

pub use rest::DnsClient;
pub use tolerance::TOLERANCE;

/// Encodes a zone name as one URL path segment. URL normalisation removes the segment `.`, so the root zone
/// is written as `=2E`, as in PowerDNS's API.
fn zone_segment(zone: &str) -> String {
    hearth_service::rest::segment(if zone == "." { "=2E" } else { zone })
}
