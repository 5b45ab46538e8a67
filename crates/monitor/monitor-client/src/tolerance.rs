//! How this client handles responses from newer releases.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// Public only for the test that compares this value with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    fallback_values: &["unknown"],
    write_backs: &[WriteBack::field("/v1/notification-targets/{target}", "/smtp")],
};
