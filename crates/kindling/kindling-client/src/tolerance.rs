//! Forward compatibility: how this client handles fields and enum values that later servers add to responses.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// The placeholders for unknown enum values, and the response fields that clients send back in requests.
/// Public only for the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    fallback_values: &["unknown", "verifying"],
    write_backs: &[
        WriteBack::field("/v1/metal/{machine}/approval", "/layout").read_at("/v1/metal/{machine}/setup")
    ],
};
