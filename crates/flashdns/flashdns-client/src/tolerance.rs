//! How this client treats the responses of later releases.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// Public for the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    stand_ins: &["public"],
    write_backs: &[
        WriteBack::body("/v1/zones/{zone}/dnssec/denial", "/denial").read_at("/v1/zones/{zone}/dnssec")
    ],
};
