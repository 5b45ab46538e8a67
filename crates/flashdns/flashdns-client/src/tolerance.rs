//! Forward compatibility: how this client handles responses from newer servers.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// The fallbacks for unknown enum values, and the requests that send part of a response back. Public only for
/// the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    fallback_values: &["public"],
    write_backs: &[
        WriteBack::body("/v1/zones/{zone}/dnssec/denial", "/denial").read_at("/v1/zones/{zone}/dnssec")
    ],
};
