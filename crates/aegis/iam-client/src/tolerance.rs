//! Forward compatibility: how the client handles unknown enum values and fields in responses from newer
//! servers.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// The placeholders for unknown enum values, and the requests that send part of a response back, including
/// its unknown fields. Public only for the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    // An unknown value is decoded as the first of these that its enum has. `resealing` keeps an unknown phase of
    // a key rotation from being read as `idle`.
    fallback_values: &["unknown", "resealing"],
    // Each entry has a route and a JSON pointer into its response (`""` is all of it). A request sends that
    // part back, either in the same `field` or as its whole `body`.
    write_backs: &[
        WriteBack::field("/v1/applications/{application}", "/resources"),
        WriteBack::field("/v1/clients/{client}", "/settings"),
        WriteBack::body("/v1/clients/{client}/public-keys", ""),
        WriteBack::body("/v1/directories/{directory}", "/settings"),
        WriteBack::body(
            "/v1/projects/{project}/service-accounts/{account}/public-keys",
            "",
        ),
        WriteBack::field("/v1/providers/{provider}", "/settings").only("PUT"),
        WriteBack::body("/v1/providers/{provider}", "/settings").only("PATCH"),
        WriteBack::body("/v1/smtp", ""),
        WriteBack::body("/v1/users/{user}/attributes", ""),
    ],
};
