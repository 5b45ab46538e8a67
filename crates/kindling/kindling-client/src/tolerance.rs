//! How this client treats the responses of later releases.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// Public for the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    stand_ins: &["unknown", "verifying"],
    write_backs: &[
        WriteBack::field("/v1/metal/{machine}/approval", "/layout").read_at("/v1/metal/{machine}/setup")
    ],
};
